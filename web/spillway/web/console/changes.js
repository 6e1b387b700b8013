// Describes each change that the console can make. `counts` names the field that a dry run fills; `final` means it cannot be undone.
// An `impossible` one only says why. `adds` gives more words from the response of the dry run.
import { name, plural, scopeName, time } from "./words.js";

const REDRIVE_PER_SECOND = 1000;

export const pause = (scope) => ({
  label: "Pause", method: "PauseDelivery", request: scope, reason: true,
  says: () => `Deliveries of ${scopeName(scope)} stop until you resume them. New messages are still stored, and wait.`,
  did: () => "Deliveries are paused.",
});

export const resume = (scope) => ({
  label: "Resume", method: "ResumeDelivery", request: scope,
  says: () => `The pause of ${scopeName(scope)} ends. Its messages are delivered, unless something else stops them.`,
  did: () => "The pause has ended.",
});

export const unpark = (scope) => ({
  label: "Unpark", method: "UnparkDelivery", request: scope,
  says: () => `The parking of ${scopeName(scope)} ends now. If its receiver still fails, it is parked again.`,
  did: () => "The parking has ended.",
});

export const retry = (scope) => ({
  label: "Retry now", method: "RetryStuckQueues", request: scope,
  says: () => `The failed messages of ${scopeName(scope)} are tried again at once. What an operator has paused stays paused.`,
  did: (answer) => `Ended the wait of ${plural(answer.queues, "queue")}, and ${plural(answer.gates, "parking")}.`,
});

export const giveUp = (scope) => ({
  label: "Skip failing messages", method: "DeadLetterStuckQueues", request: scope, reason: true, counts: "dead_letters",
  nothing: "No message is failing.",
  says: (count) => `This moves ${plural(count, "failing message")} of ${scopeName(scope)} to the dead letters. Later messages go ahead.`,
  did: (answer) => `Moved ${plural(answer.dead_letters, "message")} to the dead letters.`,
});

export const purge = (scope) => ({
  label: "Delete messages", method: "PurgeMessages", request: scope, counts: "messages", final: true,
  nothing: "No message is waiting.",
  says: (count) => `This deletes ${plural(count, "message")} of ${scopeName(scope)}, and any that arrive meanwhile. It cannot be undone.`,
  did: (answer) => `Deleted ${plural(answer.messages, "message")}.`,
});

export const putBack = (scope, only) => ({
  label: only ? "Put back" : "Put back all", method: "RedriveDeadLetters", counts: "redriven",
  request: { ...scope, only, messages_per_second: REDRIVE_PER_SECOND },
  nothing: only ? "This dead letter is gone." : "There are no dead letters.",
  says: (count) => `This queues ${plural(count, "dead letter")} of ${scopeName(scope)} again, ahead of the messages that came later.`,
  did: (answer) => `Put back ${plural(answer.redriven, "dead letter")}.`,
});

export const remove = (scope, only) => ({
  label: only ? "Remove" : "Remove all", method: "PurgeDeadLetters", request: { ...scope, only }, counts: "dead_letters", final: true,
  nothing: only ? "This dead letter is gone." : "There are no dead letters.",
  says: (count) => `This deletes ${plural(count, "dead letter")} of ${scopeName(scope)}. It cannot be undone.`,
  did: (answer) => `Removed ${plural(answer.dead_letters, "dead letter")}.`,
});

export const replay = (scope, id) => ({
  label: "Send again", method: "ReplayMessages", request: { ...scope, message_id: id }, counts: "messages",
  nothing: "This message is no longer kept.",
  says: (count) => `This adds ${plural(count, "message")} with the id “${name(id)}” to the bulk lane of ${scopeName(scope)}.`,
  adds: ({ oldest_time: oldest, evicted_time: evicted }) => (oldest ? ` Kept messages reach back to ${time(oldest)}.` : "")
    + (evicted ? ` Some that were delivered up to ${time(evicted)} were evicted to make room.` : ""),
  did: (answer) => `Queued ${plural(answer.messages, "message")} again.`,
});

/** `others` counts the machines that could take its replicas, and `needed` the replicas of each shard. */
export const drain = ({ node, replicas }, others, needed) => ({
  label: "Drain", method: "DrainNode", request: { node_id: node.id }, impossible: others < needed,
  says: () => others < needed
    ? `Each shard has ${plural(needed, "replica")}, and ${plural(others, "machine")} would be left for them. Add a machine first.`
    : `This moves ${plural(replicas, "replica")} from ${node.id} to other machines. Deliveries go on, and it stays in the cluster.`,
  did: () => "The replicas are moving.",
});

export const undrain = ({ node }) => ({
  label: "Undrain", method: "UndrainNode", request: { node_id: node.id },
  says: () => `${node.id} gets its share of the replicas again. Deliveries go on.`,
  did: () => "The replicas are moving back.",
});
