// Describes each change that the console can make. `counts` names the field that a dry run fills; `final` means it cannot be undone.
// An `impossible` one only says why. `adds` gives more words from the response of the dry run.
import { name, plural, subjectName, time } from "./words.js";

const REDRIVE_PER_SECOND = 1000;

export const pause = (subject) => ({
  label: "Pause", method: "PauseDelivery", request: subject, reason: true,
  says: () => `Deliveries of ${subjectName(subject)} stop until you resume them. New messages are still stored, and wait.`,
  did: () => "Deliveries are paused.",
});

export const resume = (subject) => ({
  label: "Resume", method: "ResumeDelivery", request: subject,
  says: () => `The pause of ${subjectName(subject)} ends. Its messages are delivered, unless something else stops them.`,
  did: () => "The pause has ended.",
});

export const unpark = (subject) => ({
  label: "Unpark", method: "UnparkDelivery", request: subject,
  says: () => `The parking of ${subjectName(subject)} ends now. If its receiver still fails, it is parked again.`,
  did: () => "The parking has ended.",
});

export const retry = (subject) => ({
  label: "Retry now", method: "RetryStuckQueues", request: subject,
  says: () => `The failed messages of ${subjectName(subject)} are retried now. What an operator has paused stays paused.`,
  did: (answer) => `Ended the backoff of ${plural(answer.queues, "queue")}, and ${plural(answer.gates, "parking")}.`,
});

export const giveUp = (subject) => ({
  label: "Skip failing messages", method: "DeadLetterStuckQueues", request: subject, reason: true, counts: "dead_letters",
  nothing: "No message is failing.",
  says: (count) =>
    `This moves ${plural(count, "failing message")} of ${subjectName(subject)} to the dead letters. Later messages go ahead.`,
  did: (answer) => `Moved ${plural(answer.dead_letters, "message")} to the dead letters.`,
});

export const purge = (subject) => ({
  label: "Delete messages", method: "PurgeMessages", request: subject, counts: "messages", final: true,
  nothing: "No message is waiting.",
  says: (count) =>
    `This deletes ${plural(count, "message")} of ${subjectName(subject)}, and any that arrive meanwhile. It cannot be undone.`,
  did: (answer) => `Deleted ${plural(answer.messages, "message")}.`,
});

export const putBack = (subject, only) => ({
  label: only ? "Put back" : "Put back all", method: "RedriveDeadLetters", counts: "redriven",
  request: { ...subject, only, messages_per_second: REDRIVE_PER_SECOND },
  nothing: only ? "This dead letter is gone." : "There are no dead letters.",
  says: (count) => `This queues ${plural(count, "dead letter")} of ${subjectName(subject)} again, ahead of the messages that came later.`,
  did: (answer) => `Put back ${plural(answer.redriven, "dead letter")}.`,
});

export const remove = (subject, only) => ({
  label: only ? "Remove" : "Remove all", method: "PurgeDeadLetters", request: { ...subject, only }, counts: "dead_letters", final: true,
  nothing: only ? "This dead letter is gone." : "There are no dead letters.",
  says: (count) => `This deletes ${plural(count, "dead letter")} of ${subjectName(subject)}. It cannot be undone.`,
  did: (answer) => `Removed ${plural(answer.dead_letters, "dead letter")}.`,
});

export const replay = (subject, id) => ({
  label: "Send again", method: "ReplayMessages", request: { ...subject, message_id: id }, counts: "messages",
  nothing: "This message is no longer kept.",
  says: (count) => `This adds ${plural(count, "message")} with the id “${name(id)}” to the bulk lane of ${subjectName(subject)}.`,
  adds: ({ oldest_time: oldest, evicted_time: evicted }) => (oldest ? ` Kept messages reach back to ${time(oldest)}.` : "")
    + (evicted ? ` Some that were delivered up to ${time(evicted)} were evicted to make room.` : ""),
  did: (answer) => `Queued ${plural(answer.messages, "message")} again.`,
});

/** `others` counts the machines that could take its replicas, and `needed` the replicas of each shard. */
export const drain = ({ node, replicas }, others, needed) => ({
  label: "Drain", method: "DrainNode", request: { node_id: node.id }, impossible: others < needed,
  says: () => others < needed
    ? `Each shard has ${plural(needed, "replica")}, and ${plural(others, "machine")} would be left for them. Add a machine first.`
    : `This moves ${plural(replicas, "replica")} from ${node.id} to other machines. Deliveries continue, and it stays in the cluster.`,
  did: () => "The replicas are moving.",
});

export const undrain = ({ node }) => ({
  label: "Undrain", method: "UndrainNode", request: { node_id: node.id },
  says: () => `${node.id} gets its share of the replicas again. Deliveries continue.`,
  did: () => "The replicas are moving back.",
});
