// Shows a customer one of its integrations: its state, its settings, and what went wrong.
import { useCall } from "../api.js";
import { changeButton } from "../changes/dialog.js";
import { textsOf } from "../changes/settings.js";
import { useSubscriptionFilter } from "../changes/subscriptions.js";
import { History } from "../history.js";
import { Letters } from "../letters.js";
import { Heading, Section, facts, loaded } from "../parts.js";
import { attemptsTable } from "../requests.js";
import { html } from "../ui.js";
import { plural, sentence, visible } from "../words.js";
import * as changes from "./changes.js";
import { reasonOf, stateOf, titleOf } from "./words.js";

const WORDS = { noun: "failed event", reason: reasonOf, actions: (subject, only) => changeButton(changes.putBack(subject, only)) };

export const HOME = html`<a href="#/">Your integrations</a>`;

const Requests = ({ subject }) => html`
  <${Section} title="Last requests">
    ${loaded(useCall("ListAttempts", subject), ({ attempts }) => attemptsTable(attempts, "There was no request lately.", subject))}
  <//>`;

function State({ customer, subject, use }) {
  const { "http.url": url, filter } = textsOf(useCall("GetTenant", subject, { live: false }).data?.tenant ?? {});
  const filters = [useSubscriptionFilter(use), filter].filter(Boolean);
  const [tone, word, more] = stateOf(use);
  const connecting = use.subscribed ? changes.disconnect(customer, use) : use.offered_by && changes.connect(customer, use);
  const turning = (use.disabled || (!use.offered_by && use.has_settings)) && changes.turn(subject, use.disabled);
  return html`
    <div class="notice ${tone}">
      <strong>${sentence(word)}.</strong> ${more}
      ${facts({
        URL: url && visible(url),
        "Only events with": filters.length > 0 && html`<code>${visible(filters.join("; "))}</code>`,
        Waiting: use.messages > 0 && plural(use.messages, "event"),
        Failed: use.dead_letters > 0 && plural(use.dead_letters, "event"),
      })}
    </div>
    <div class="row">
      ${[tone === "bad" && changes.retry(subject), use.keeps_delivered && changes.replay(subject), turning, connecting].map(changeButton)}
    </div>`;
}

export function Integration({ customer, query }) {
  const subject = { destination: query.get("destination") ?? "", tenant: query.get("tenant") ?? customer };
  const described = useCall("DescribeTenant", { tenant: customer, destinations: [subject.destination] });
  const use = described.data?.destinations.find((one) => one.tenant === subject.tenant);
  const show = () => (!use ? html`<p>There is no such integration.</p>` : html`
    <${State} customer=${customer} subject=${subject} use=${use} />
    ${use.dead_letters > 0 && html`
      <section>
        <div class="heading"><h2>Failed events</h2>${changeButton(changes.putBack(subject))}</div>
        <${Letters} subject=${subject} words=${WORDS} />
      </section>`}
    ${use.http && html`<${Requests} subject=${subject} />`}
    <${History} request=${{ destinations: [subject.destination], tenant: subject.tenant }} />`);
  return html`
    <${Heading} title=${titleOf(customer, subject)} above=${[HOME]}>
      ${use?.http && (use.url_per_tenant && !use.has_own_url ? changeButton({ ...changes.edit(subject), label: "Set up" })
        : [changes.edit, changes.test, ...(use.has_own_url ? [changes.rotate] : [])].map((one) => changeButton(one(subject))))}
    <//>
    ${loaded(described, show)}`;
}
