// Describes the syncs of a warehouse, in the console and the portal. `spillway load` records each as an attempt.
import { viewer } from "./access.js";
import { useCall } from "./api.js";
import { badge, link, table } from "./parts.js";
import { html } from "./ui.js";
import { lastWord, number, time, visible } from "./words.js";

const LOADED = /^loaded up to ([^\s;]+)/;
const OUR_FAULT = "Loading is delayed on our side.";

const isSync = (attempt) => attempt.message_id === "sync";

/** Returns the attempts of an entry of DescribeTenant, the newest first, as `useCall` does. */
export const useAttempts = ({ destination, tenant }, options) =>
  useCall("ListAttempts", { destination, tenant }, options);

const loadedBy = (attempt) =>
  lastWord(attempt.outcome) === "ack" && time(attempt.answer.match(LOADED)?.[1]);

/** Returns what the loader adds after the time, such as a gap in the archive. */
const remarkOf = ({ answer }) => visible(answer.split("; ").slice(1).join("; "));

/** Returns the time up to which events are in the tables, if a sync has succeeded. */
export const loadedUpTo = (attempts) => attempts.map(loadedBy).find(Boolean);

/** Returns [tone, word, sentence] for a sync or a connection test. */
export function resultOf(attempt) {
  switch (lastWord(attempt.outcome)) {
    case "ack":
      if (!loadedBy(attempt)) return ["good", "connected", "The connection works."];
      return remarkOf(attempt)
        ? ["warn", "synced", `Loaded up to ${loadedBy(attempt)}; ${remarkOf(attempt)}.`]
        : ["good", "synced", `Loaded up to ${loadedBy(attempt)}.`];
    case "skip":
      return ["warn", "delayed", viewer.customer ? OUR_FAULT : visible(attempt.answer)];
    default:
      return ["bad", "failed", visible(attempt.answer)];
  }
}

/** Each row names its tenant if the `subject` has none. */
export const syncsTable = (attempts, subject) =>
  table(
    attempts,
    (one) => `${one.start_unix_ms} ${one.tenant} ${one.message_id}`,
    "No syncs yet.",
    {
      Time: (one) => html`<time>${time(Number(one.start_unix_ms))}</time>`,
      ...(subject.tenant === undefined && {
        Tenant: (one) => link({ ...subject, tenant: one.tenant }),
      }),
      Result: (one) => badge(...resultOf(one).slice(0, 2)),
      "Events#": (one) => (isSync(one) ? number(one.messages) : ""),
      Details: (one) => (isSync(one) ? "" : "Connection test: ") + resultOf(one)[2],
    },
  );

/** Returns [tone, word, sentence] for an entry of DescribeTenant, in words for its customer. */
export function warehouseState(use) {
  if (use.paused || use.destination_paused) return ["warn", "paused", "We have paused loading."];
  if (use.disabled)
    return [
      "warn",
      "disabled",
      use.disabled_reason ? "This warehouse was disabled because its syncs kept failing." : "",
    ];
  if (use.missing.length)
    return ["", "not connected", "Nothing is loaded until the connection settings are complete."];
  if (use.explanation && ["consumer", "quorum"].includes(lastWord(use.explanation.cause)))
    return ["warn", "delayed", OUR_FAULT];
  if (!use.last_attempt) return ["", "waiting for the first sync", ""];
  const [tone, word, more] = resultOf(use.last_attempt);
  return tone === "bad" ? [tone, "failing", `Last error: ${more}`] : [tone, word, more];
}
