// Shows one destination, tenant or queue: why it stands still, and what can be done about it.
import { useCall } from "./api.js";
import * as changes from "./changes.js";
import { changeButton } from "./confirmation.js";
import { Attempts, Failing, Gates, Head, Queues, Tenants } from "./lists.js";
import { Heading, facts, href, loaded } from "./parts.js";
import { latest, plots, useSamples } from "./plot.js";
import { Settings } from "./settings.js";
import { html } from "./ui.js";
import { age, bytes, lastWord, name, number, plural, sentence, time, visible } from "./words.js";

const TONES = { none: "good", parked: "bad", backoff: "bad", quorum: "bad", paused: "warn", consumer: "warn", limit: "warn" };

function State({ scope, access }) {
  const stops = scope.key === undefined;
  const show = (told) => html`
    <div class="notice ${TONES[lastWord(told.cause)] ?? ""}">
      <strong>${sentence(visible(told.why || told.sentence))}</strong>
      ${facts({
        Waiting: plural(told.messages, "message"),
        "Empty at about": time(told.drain_time),
        "Last failure": told.last_failure && `${visible(told.last_failure.reason)} (${age(told.last_failure.fail_time, told.at)} ago)`,
        "What to do": access.someDestination && visible(told.remedy),
        Also: told.problems.map((one) => one.what).join("; "),
      })}
    </div>
    <div class="row">
      ${stops && changeButton(told.cause === "STALL_CAUSE_PAUSED" ? changes.resume(scope) : changes.pause(scope))}
      ${[changes.retry, changes.giveUp, changes.purge].map((change) => changeButton(change(scope)))}
      <a href=${href("dead-letters", { ...scope, key: undefined })}>Dead letters</a>
    </div>`;
  return loaded(useCall("Explain", scope), show);
}

function Figures({ answer }) {
  const { stats } = answer;
  const samples = useSamples(answer, stats);
  return html`
    ${facts({
      "Sent a second": latest(samples, "sent"),
      "Delivered a second": latest(samples, "delivered"),
      Oldest: age(stats.oldest_enqueue_time, answer.at),
      Size: bytes(stats.message_bytes),
      Consumers: number(stats.consumers),
      "Dead letters": number(stats.dead_letters),
    }, "tiles")}
    ${plots(samples)}`;
}

const Counts = ({ scope }) =>
  loaded(useCall("GetDestinationStats", { name: scope.destination }), (answer) => html`<${Figures} answer=${answer} />`);

export function Scope({ scope, access }) {
  const { destination, tenant, key } = scope;
  const [kind, above, parts] =
    key !== undefined ? ["Queue", [{ destination }, { destination, tenant }], [State, Head]]
    : tenant !== undefined ? ["Tenant", [{ destination }], [State, Failing, Queues, Attempts, Settings]]
    : ["Destination", [], access.whole(destination) ? [State, Counts, Gates, Failing, Tenants, Settings] : [Failing, Tenants]];
  return html`
    <${Heading} kind=${kind} title=${name(key ?? tenant ?? destination)} above=${above} />
    ${parts.map((Part) => html`<${Part} scope=${scope} access=${access} />`)}`;
}
