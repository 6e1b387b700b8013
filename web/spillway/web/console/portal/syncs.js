// Describes the syncs of a warehouse to its customer. `spillway load` records each as an attempt.
import { useCall } from "../api.js";
import { lastWord, time, visible } from "../words.js";

const LOADED = /^loaded up to (\S+)/;
const OUR_FAULT = "Loading is delayed on our side.";

export const isSync = (attempt) => attempt.message_id === "sync";

/** Returns the attempts of an entry of DescribeTenant, the newest first, as `useCall` does. */
export const useAttempts = ({ destination, tenant }, options) =>
  useCall("ListAttempts", { destination, tenant }, options);

const loadedBy = (attempt) =>
  lastWord(attempt.outcome) === "ack" && time(attempt.answer.match(LOADED)?.[1]);

/** Returns the time up to which events are in the tables, if a sync has succeeded. */
export const loadedUpTo = (attempts) => attempts.map(loadedBy).find(Boolean);

/** Returns [tone, word, sentence] for a sync or a connection test. */
export function resultOf(attempt) {
  switch (lastWord(attempt.outcome)) {
    case "ack":
      return loadedBy(attempt)
        ? ["good", "synced", `Loaded up to ${loadedBy(attempt)}.`]
        : ["good", "connected", "The connection works."];
    case "skip":
      return ["warn", "delayed", OUR_FAULT];
    default:
      return ["bad", "failed", visible(attempt.answer)];
  }
}

/** Returns [tone, word, sentence] for an entry of DescribeTenant. */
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
