// Words states and reasons for customers. The sentences of nodes speak of things that only operators know.
import { badge } from "../parts.js";
import { html } from "../ui.js";
import { lastWord, name, time, visible } from "../words.js";

const REASONS = [
  [/^nack policy is skip/, "It is not retried"], [/^older than [\d…]+ ms/, "It failed for too long"],
  [/^its time to live has passed/, "It could not be delivered in time"], [/^given up by an operator/, "We skipped it"],
  [/mapping\.\w+: line \d+, column \d+: there is no field (\w+).*/, "“$1” is missing in the event, or in the integration's settings"],
  [/\bthe tenant was\b/i, "The integration was"], [/\blease (has )?expired\b/i, "no response in time"],
];

export const reasonOf = (text) => visible(REASONS.reduce((words, [from, to]) => words.replace(from, to), text)) || "No reason is known";

/** Names an entry of DescribeTenant. */
export const titleOf = (customer, use) => name(use.destination + use.tenant.slice(customer.length));

/** Returns [tone, word, sentence] for an answer of Explain about events that wait. */
export function waiting({ cause, last_failure: last, until_time: until }) {
  const failure = last?.reason ? `The last request failed: ${reasonOf(last.reason).replace(/\.$/, "")}.` : "";
  const next = until ? `The next try is at ${time(until)}.` : "We keep trying.";
  switch (lastWord(cause)) {
    case "parked":
    case "backoff":
      return failure ? ["bad", "failing", `${failure} ${next}`] : ["warn", "on hold", `Deliveries are held back for now. ${next}`];
    case "paused":
      return ["warn", "paused", "Deliveries are paused. Your events are kept."];
    case "limit":
    case "credit":
      return ["warn", "catching up", `Events go out as fast as the limits allow. ${failure}`];
    case "consumer":
    case "quorum":
      return ["warn", "delayed", "Deliveries are delayed on our side. Your events are kept."];
    case "delayed":
      return ["", "scheduled", "Events wait for their time."];
    default:
      return ["good", "delivering", ""];
  }
}

/** Returns the same for an entry of DescribeTenant. */
export function stateOf(use) {
  if (use.paused || use.destination_paused) return ["warn", "paused", "We have paused these deliveries. Your events are kept."];
  if (use.disabled) return ["warn", "turned off", use.disabled_reason ? "It was turned off because its requests kept failing." : ""];
  if (use.url_per_tenant && !use.has_own_url) return ["warn", "needs a URL", "Events wait until you give one."];
  if (use.messages > 0 && use.explanation) return waiting(use.explanation);
  if (use.offered_by && !use.subscribed) return ["", "not connected", ""];
  if (use.last_attempt?.failed) return ["warn", "last request failed", ""];
  return use.dead_letters > 0 ? ["warn", "some events failed", ""] : ["good", "up to date", ""];
}

export const state = ([tone, word, more]) => html`${badge(tone, word)} <span class="muted">${more}</span>`;
