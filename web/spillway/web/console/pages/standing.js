// Finds out what DescribeTenant does not say about a customer in a tool: who is stuck, and whether all its events are skipped.
import { call, filling, useCall } from "../api.js";
import { useSubscription } from "../changes/subscriptions.js";
import { customerOf } from "../changes/tenants.js";
import { link } from "../parts.js";
import { html } from "../ui.js";
import { plural, visible } from "../words.js";
import { state, stateOfUse } from "./states.js";

const POLL_MS = 15_000;
const STUCK_POLL_MS = 5000;
const DAY_MS = 86_400_000;
const TESTS_MAX = 20; // among more deliveries in a day, some are taken to be real
const TEST_KEY_PREFIX = "spillway-test-"; // as in contract/trial.py
const STUCK_NAMED = 3;

const nothing = async () => undefined;
const filledPage = filling("queues");

/** Works as `call`. Returns how many events of the last day were `delivered`, apart from test events, and `discarded`. */
async function lastDay(method, { destination, tenant }, options) {
  const since = new Date(Date.now() - DAY_MS).toISOString();
  const { counts: [total] } = await call(method, { destination, tenant, start_time: since, total: true }, options);
  const [delivered, discarded] = [total?.delivered, total?.discarded].map((count) => Number(count ?? 0));
  if (!delivered || delivered > TESTS_MAX) return { delivered, discarded };
  const request = { tenant, destinations: [destination], outcomes: ["DELIVERY_OUTCOME_DELIVERED"], start_time: since };
  const { deliveries } = await call("ListDeliveries", request, options).catch(() => ({ deliveries: [] }));
  const tests = deliveries.filter((one) => one.tenant === tenant && one.key.startsWith(TEST_KEY_PREFIX));
  return { delivered: delivered - tests.length, discarded };
}

/**
 * Returns the reason if a tool that seems up to date gets none of the customer's events, "" if not, and undefined while that is not known.
 * Nodes count what a destination skips, but not what a subscription leaves out.
 */
export function useAllSkipped(use) {
  const idle = Boolean(use) && use.messages === "0" && stateOfUse(use)[0] === "good";
  const day = useCall("ListDeliveryCounts", { destination: use?.destination, tenant: use?.tenant, idle },
    { ms: POLL_MS, live: idle, fetcher: idle ? lastDay : nothing, after: use?.last_attempt?.start_unix_ms });
  const starved = day.data?.delivered <= 0;
  const subscription = useSubscription(starved ? use : undefined);
  const chosen = subscription?.events ?? [];
  const sent = useCall("ListEventNames", chosen.length ? { tenant: customerOf(use), destinations: [use.source] } : {},
    { ms: POLL_MS, live: chosen.length > 0, fetcher: chosen.length ? call : nothing });
  if (!idle || (day.error && !day.data)) return "";
  if (!starved) return day.data && "";
  if (day.data.discarded > 0) return `${plural(day.data.discarded, "event")} in the last day, and none was delivered`;
  if (!subscription || (chosen.length && !sent.data && !sent.error)) return undefined;
  const names = sent.data?.names ?? [];
  return names.length && !names.some((one) => chosen.includes(one.name))
    ? `it has lately sent none of the chosen events: ${visible(chosen.slice(0, 5).join(", "))}${chosen.length > 5 ? " …" : ""}` : "";
}

/** Returns links to the users of a tenant whose first event keeps failing, if any does. It looks only while the tenant `waits`. */
export function useStuckUsers({ destination, tenant }, waits) {
  const { data } = useCall("ListStuckQueues", { destination, tenant, page_size: STUCK_NAMED + 1 },
    { ms: STUCK_POLL_MS, live: waits, after: waits, fetcher: waits ? filledPage : nothing });
  const named = data?.queues.slice(0, STUCK_NAMED).map(({ key }, i) => html`${i > 0 && ", "}${link({ destination, tenant, key })}`);
  return named?.length > 0 && html`${named}${data.queues.length > STUCK_NAMED && " and others"}`;
}

/** Shows the state of an entry of DescribeTenant. */
export function Standing({ use }) {
  const skipped = useAllSkipped(use);
  const stuck = useStuckUsers(use, use.messages > 0);
  if (skipped === undefined) return state(["", "nothing waits"]);
  return html`
    ${state(skipped ? ["warn", "all skipped", skipped] : stateOfUse(use))}
    ${stuck && html`<div>Stuck: ${stuck}</div>`}`;
}
