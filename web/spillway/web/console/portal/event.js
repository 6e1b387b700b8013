// Shows a customer one of its events: its content, and what became of it in each integration.
import { refresh } from "../api.js";
import { changeButton } from "../changes/dialog.js";
import { Finding, copyId, fateOf, messagesOf } from "../finding.js";
import { Heading, Message, Section, badge, facts, href } from "../parts.js";
import { attemptsTable } from "../requests.js";
import { html } from "../ui.js";
import { name, time } from "../words.js";
import { putBack, sendAgain } from "./changes.js";
import { HOME } from "./integration.js";
import { reasonOf, titleOf, waiting } from "./words.js";

const FATES = {
  waiting: ["warn", "waiting"], leased: ["", "being delivered"], dead_letter: ["bad", "failed"], copying: ["", "received"],
  delivered: ["good", "delivered"], gone: ["", "no longer kept"], no_quorum: ["warn", "not known right now"],
};

function Copy({ customer, id, copy }) {
  const { destination, tenant, key, shard, sequence } = copy;
  const [fate, owner] = [fateOf(copy), { destination, tenant }];
  const title = fate === "copying" ? name(destination) : html`<a href=${href("show", owner)}>${titleOf(customer, copy)}</a>`;
  return html`
    <section>
      <div class="heading">
        <h2>${title} ${badge(...FATES[fate])} ${copy.replayed && badge("", "sent again")}</h2>
        ${changeButton(fate === "dead_letter" ? putBack(owner, { shard, sequence }) : copy.kept && sendAgain({ ...owner, key }, id))}
      </div>
      ${facts({
        Why: copy.explanation ? waiting(copy.explanation)[2] : copy.reason && reasonOf(copy.reason),
        Received: time(copy.enqueue_time),
        "Given up": time(copy.dead_time),
      })}
      ${attemptsTable(copy.attempts, "No request for it is on record.")}
    </section>`;
}

export function Event({ customer, query }) {
  const id = query.get("id") ?? "";
  const show = (copies) => html`
    ${messagesOf(copies).map((message) => html`<${Section} title="Content"><${Message} message=${message} /><//>`)}
    ${copies.map((copy) => html`<${Copy} key=${copyId(copy)} customer=${customer} id=${id} copy=${copy} />`)}`;
  const nothing = html`<section>No event with this id waits or has failed. If we received it, it has been delivered or removed.</section>`;
  return html`
    <${Heading} kind="Event" title=${name(id)} above=${[HOME]}><button onClick=${refresh}>Refresh</button><//>
    <${Finding} request=${{ message_id: id, tenant: customer, key: query.get("key") ?? undefined, payloads: true }} show=${show}
      nothing=${nothing} />`;
}
