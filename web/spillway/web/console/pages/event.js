// Shows one event: its payload, where each copy is, and what receivers have answered.
import { ownerOf } from "../access.js";
import { refresh, useCall } from "../api.js";
import { putBack, remove, retry, sendAgain } from "../changes/deliveries.js";
import { tryMapping } from "../changes/destinations.js";
import { changeButton } from "../changes/dialog.js";
import {
  Finding,
  copyId,
  fateOf,
  isHeldByPlan,
  isNotChosen,
  messagesOf,
  progressOf,
  targetId,
} from "../finding.js";
import {
  Folded,
  Heading,
  Message,
  Section,
  badge,
  customerLink,
  facts,
  href,
  link,
  loaded,
} from "../parts.js";
import { Mapped, attemptsTable } from "../requests.js";
import { html, useState } from "../ui.js";
import { name, number, time, visible, whyOf } from "../words.js";

const FATES = {
  waiting: ["warn", "waiting"],
  leased: ["", "being delivered"],
  dead_letter: ["bad", "dead letter"],
  copying: ["", "being copied"],
  delivered: ["good", "delivered"],
  skipped: ["", "skipped"],
  discarded: ["bad", "discarded"],
  gone: ["", "gone"],
  no_quorum: ["warn", "unknown"],
};
const ENDED = { delivered: "Delivered", skipped: "Skipped", discarded: "Discarded" };

export const fateBadge = (copy) =>
  isHeldByPlan(copy)
    ? badge("warn", "held")
    : badge(...(FATES[copy.held ? "waiting" : fateOf(copy)] ?? ["", "unknown"]));
export const whyOfCopy = (copy) =>
  copy.explanation ? whyOf(copy.explanation) : visible(copy.reason || copy.delivery?.reason || "");

export const NOWHERE = html`
  <p>This id was not found in the backlog, dead letters, retained messages, delivery log or recent requests.</p>
  <p class="muted">If the event was accepted, then it matched no destination, its destination has no delivery log, or its log records have expired.</p>`;

function Request({ copy: { destination, tenant, key, message } }) {
  const [secrets, setSecrets] = useState(false);
  const { data, error } = useCall(
    "map",
    { destination, tenant, key, message, secrets },
    { live: false },
  );
  if (error?.code === "INVALID_ARGUMENT")
    return html`<p class="muted">${visible(error.message)}</p>`;
  return html`
    ${loaded({ data, error }, (answer) => html`<${Mapped} answer=${answer} secrets=${secrets} />`)}
    <p class="muted">Requests are not stored. This request was rebuilt from the payload and the current settings.</p>
    <div class="row">
      <button aria-pressed=${secrets} onClick=${() => setSecrets(!secrets)}>Use and show the stored secrets</button>
      ${message.text && changeButton(tryMapping({ destination, tenant }, message.text))}
    </div>`;
}

function Copy({ id, copy, access }) {
  const { destination, tenant, key, shard, sequence, delivery } = copy;
  const [fate, owner] = [fateOf(copy), { destination, tenant }];
  const title = destination + tenant.slice(ownerOf(tenant).length);
  const actions =
    fate === "dead_letter"
      ? [putBack, remove].map((change) => change(owner, { only: { shard, sequence } }))
      : fate === "waiting"
        ? [retry({ ...owner, key })]
        : copy.kept
          ? [sendAgain({ ...owner, key }, id)]
          : [];
  return html`
    <section>
      <div class="heading">
        <h2>
          ${fate === "copying" ? name(destination) : html`<a href=${href("show", owner)}>${name(title)}</a>`} ${fateBadge(copy)}
          ${" "}${copy.replayed && badge("", "replay")}
        </h2>
        <div class="row">${actions.map(changeButton)}</div>
      </div>
      ${facts({
        Name: visible(copy.event_name || delivery?.event_name || ""),
        Reason: whyOfCopy(copy),
        Queue: fate !== "copying" && html`${link(owner)} / ${link({ ...owner, key })}`,
        "Messages ahead":
          copy.ahead > 0 && number(copy.ahead) + (copy.ahead_incomplete ? " or more" : ""),
        Accepted: time(copy.enqueue_time),
        "Failed at": time(copy.dead_time),
        [ENDED[fate] ?? "Last attempt"]: time(delivery?.time),
        "Last status": delivery?.status,
        ...(delivery
          ? { Attempts: fate !== "skipped" && delivery.attempts }
          : { "Failed attempts": copy.failed_attempts }),
        Note: (copy.held || ["gone", "no_quorum"].includes(fate)) && visible(copy.sentence),
      })}
      ${(copy.attempts.length > 0 || !delivery) && attemptsTable(copy.attempts, "No attempts were recorded.")}
      ${
        copy.message &&
        fate !== "copying" &&
        access.may("admin", { destination }) &&
        html`
        <${Folded} title="Request preview"><${Request} copy=${copy} /><//>`
      }
    </section>`;
}

function Missed({ target }) {
  const { destination, tenant } = target;
  // Without a delivery log, a destination has no record even of the events that it got.
  const [tone, word] = progressOf(target) ?? ["", isNotChosen(target) ? "not chosen" : "no record"];
  return html`
    <section>
      <div class="heading">
        <h2>
          <a href=${href("show", { destination, tenant })}>${name(destination + tenant.slice(ownerOf(tenant).length))}</a>
          ${" "}${badge(tone, word)}
        </h2>
      </div>
      ${facts({ Reason: visible(target.sentence) })}
    </section>`;
}

export function Event({ query, access }) {
  const [id, tenant, key] = ["id", "tenant", "key"].map((one) => query.get(one) ?? undefined);
  const targetOf = (target) => html`<${Missed} key=${targetId(target)} target=${target} />`;
  const onlyWarehouses = (warehouses) =>
    html`<section>${NOWHERE}</section>${warehouses.map(targetOf)}`;
  const show = (copies, missed) => html`
    <${Section} title="Payload">
      ${messagesOf(copies).map((message) => html`<article><${Message} message=${message} /></article>`)}
      ${!messagesOf(copies).length && html`<p class="muted">The payload is not retained, or this token may not see payloads.</p>`}
    <//>
    ${copies.map((copy) => html`<${Copy} key=${copyId(copy)} id=${id} copy=${copy} access=${access} />`)}
    ${missed.map(targetOf)}
    <p class="muted">
      If a destination has no delivery log, a delivered copy is listed only while it is retained, or is among its tenant's last 20 requests.
    </p>`;
  return html`
    <${Heading} kind="Event" title=${name(id ?? "")} above=${tenant === undefined ? [] : [customerLink(tenant)]}>
      <button onClick=${refresh}>Refresh</button>
    <//>
    <${Finding} request=${{ message_id: id, tenant, key, payloads: true }} show=${show} nothing=${html`<section>${NOWHERE}</section>`}
      onlyWarehouses=${onlyWarehouses} />`;
}
