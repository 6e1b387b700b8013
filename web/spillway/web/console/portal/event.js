// Shows a customer one of its events: its content, and what became of it in each destination.
import { refresh, useCall } from "../api.js";
import { changeButton } from "../changes/dialog.js";
import { isOff } from "../connections.js";
import { reasonOf } from "../customer_text.js";
import {
  Finding,
  behindHeld,
  copyId,
  fateBadge,
  fateOf,
  isNotChosen,
  messagesOf,
  progressOf,
  targetId,
} from "../finding.js";
import { formatted } from "../json.js";
import { Heading, Message, Section, badge, facts, href } from "../parts.js";
import { attemptsTable } from "../requests.js";
import { html } from "../ui.js";
import { name, number, time, visible } from "../words.js";
import { putBack, sendAgain } from "./changes.js";
import { inTools, titlesOf } from "./tools.js";
import { titleOf, waiting } from "./words.js";

const NOT_CHOSEN = [
  "",
  "not chosen",
  "This event is not among those that you have chosen for this destination.",
];
const NO_RECORD = [
  "",
  "no delivery on record",
  "A filter may have excluded this event. Or you sent it before you connected the destination, or before you chose events with this name.",
];

function Copy({ customer, id, copy, tool }) {
  const { destination, tenant, key, shard, sequence, delivery } = copy;
  const [fate, owner] = [fateOf(copy), { destination, tenant }];
  const title =
    fate === "copying"
      ? name(destination)
      : html`<a href=${href("show", owner)}>${titleOf(customer, { ...owner, setup: { title: tool } })}</a>`;
  const reason = copy.reason || delivery?.reason;
  const onlyFailures = fate === "delivered" && copy.attempts.every((one) => one.failed); // few successes are kept
  const described = useCall(
    "DescribeTenant",
    { tenant: customer, destinations: [destination] },
    { live: false },
  ).data;
  // Nothing is sent again to an endpoint that is disconnected or deleted.
  const use = described?.destinations.find((one) => one.tenant === tenant);
  const resending =
    use &&
    !isOff(use) &&
    (fate === "dead_letter"
      ? putBack(owner, { only: { shard, sequence } })
      : copy.kept && sendAgain({ ...owner, key }, id));
  return html`
    <section>
      <div class="heading">
        <h2>${title} ${fateBadge(copy)} ${copy.replayed && badge("", "sent again")}</h2>
        ${changeButton(resending)}
      </div>
      ${facts({
        Reason: copy.explanation
          ? behindHeld(copy) || waiting(copy.explanation)[2]
          : reason && reasonOf(reason),
        Name: visible(copy.event_name || delivery?.event_name || ""),
        User: visible(key),
        Received: time(copy.enqueue_time),
        "Failed at": time(copy.dead_time),
        ...(delivery && {
          [fate === "delivered" ? "Delivered" : "Ended"]: time(delivery.time),
          Status: delivery.status > 0 && delivery.status,
          Attempts: delivery.attempts > 1 && number(delivery.attempts),
        }),
      })}
      ${onlyFailures && copy.attempts.length > 0 && html`<p class="muted">Before it was delivered, these requests failed:</p>`}
      ${(copy.attempts.length > 0 || !delivery) && attemptsTable(copy.attempts, "No request was recorded for this event.")}
    </section>`;
}

function Missed({ customer, target, tool }) {
  const owner = { destination: target.destination, tenant: target.tenant };
  const [tone, word, reason] = progressOf(target) ?? (isNotChosen(target) ? NOT_CHOSEN : NO_RECORD);
  return html`
    <section>
      <div class="heading">
        <h2>
          <a href=${href("show", owner)}>${titleOf(customer, { ...owner, setup: { title: tool } })}</a>
          ${" "}${badge(tone, word)}
        </h2>
      </div>
      ${facts({ Reason: reason })}
    </section>`;
}

export function Event({ customer, catalogue, query }) {
  const id = query.get("id") ?? "";
  const tools = catalogue.data;
  const titles = new Map(Object.entries(titlesOf(tools)));
  const show = (copies, missed) => html`
    ${messagesOf(copies).map(
      (message) => html`
      <${Section} title="Content"><${Message} message=${{ ...message, text: message.text && formatted(message.text) }} /><//>`,
    )}
    ${inTools(copies, tools).map(
      (copy) => html`
      <${Copy} key=${copyId(copy)} customer=${customer} id=${id} copy=${copy} tool=${titles.get(copy.destination)} />`,
    )}
    ${inTools(missed, tools).map(
      (target) => html`
      <${Missed} key=${targetId(target)} customer=${customer} target=${target} tool=${titles.get(target.destination)} />`,
    )}`;
  const nothing = html`<section>No event with this id was found. The event may be too old, or may not have matched any destination.</section>`;
  const onlyWarehouses = (warehouses) => html`
    <section>No delivery of an event with this id was found. An event that goes only to a warehouse has none.</section>
    ${show([], warehouses)}`;
  return html`
    <${Heading} kind="Event" title=${name(id)} above=${[html`<a href="#/deliveries">Deliveries</a>`]}><button onClick=${refresh}>Refresh</button><//>
    <${Finding} request=${{ message_id: id, tenant: customer, key: query.get("key") ?? undefined, payloads: true }} show=${show}
      nothing=${nothing} onlyWarehouses=${onlyWarehouses} />`;
}
