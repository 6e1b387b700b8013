"""Cuts the runs of a bundle into batches, and keeps track of what became of each message. Pure.

Three rules keep the order of each queue:

- A batch takes the messages of a run in order, and the next batch is made only after the answer.
- If the receiver may refuse single messages, a batch has only one of each run.
- The first message of a run that fails ends that run. Other runs go on.

Runs of the live lane come first, and need not stay leased while the bulk of their bundle is sent.

A receiver that fails a whole batch does not say which message it means. So the halves are sent, and their halves, until single messages
fail: only these count an attempt or become dead letters. They do not spoil the next batch, because retries go in a batch of their own.
"""
from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
from spillway.client.endpoints import Batch
from spillway.contract.http.secrets import expanded
from spillway.contract.limits import BATCH_BYTES, BATCH_MESSAGES
from spillway.dispatcher.http.headers import JSON, encode
from spillway.dispatcher.http.statuses import DELIVERED, RELEASED, Action, Outcome
from spillway.dispatcher.source import Message, Run

LIVE = "live"
JSON_LINES = "application/x-ndjson"
NOT_JSON = Outcome(Action.REJECT, reason="the payload is not JSON, so it cannot be part of a batch")
_OF_EVENTS = (Action.RETRY, Action.REJECT)
_BOM = b"\xef\xbb\xbf"
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


class Progress:
    """Says how far one run has come."""

    __slots__ = ("delivered", "events", "failure", "run", "whole")

    def __init__(self, run: Run, settings: Batch) -> None:
        payloads = run.payloads
        self.run = run
        self.events = _as_json(payloads, settings.lines)
        self.whole = len(self.events) == len(payloads)  # otherwise a payload that is not JSON comes next
        if settings.envelope:
            self.events = [_envelope(run, i, payload) for i, payload in enumerate(self.events)]
        self.delivered = 0
        self.failure: Outcome | None = None

    @property
    def outcome(self) -> Outcome:
        """What to do with the first message that was not delivered."""
        if self.failure is None and self.delivered == len(self.events):
            return DELIVERED if self.whole else NOT_JSON
        return self.failure or RELEASED


Item = tuple[Progress, int]
"""A message, by its position in its run."""


class Batches:
    """Makes the batches of one bundle. Call `take`, send what it returns, and report with `answered` or `failed`."""

    def __init__(self, runs: Sequence[Run], settings: Batch) -> None:
        self.progress = [Progress(run, settings) for run in sorted(runs, key=lambda run: run.lane != LIVE)]
        self._settings = settings
        self._halves: list[list[Item]] = []  # the next one last
        self._stopped = False
        self._retried = [one for one in self.progress if one.events and one.run.message_at(0).attempt > 1]
        self._whole: list[Item] = []  # the last batch of messages that have not failed before

        first = runs[0]
        self._headers = {"Content-Type": JSON_LINES if settings.lines else JSON, "Spillway-Destination": encode(first.destination),
                         "Spillway-Tenant": encode(first.tenant)}
        before, _, after = settings.wrapper.partition("${events}")
        tenant = {"tenant": msgspec.json.encode(first.tenant).decode()}
        self._before, self._between, self._after = (b"", b"\n", b"\n") if settings.lines else (
            f"{expanded(before, tenant)}[".encode(), b",", f"]{expanded(after, tenant)}".encode())

    @property
    def halving(self) -> bool:
        """Whether it has yet to find the first message that a receiver refuses. To stop now would waste that work."""
        return bool(self._halves) and not any(one.failure for one in self.progress)

    def remove_finished_live(self) -> list[Progress]:
        """Removes and returns the live runs with nothing more to send, if there are bulk runs that they would have to wait for."""
        if self.progress[-1].run.lane == LIVE:
            return []
        finished = [one for one in self.progress if one.run.lane == LIVE and (one.failure or one.delivered == len(one.events))]
        if finished:
            gone = set(finished)
            self.progress = [one for one in self.progress if one not in gone]
        return finished

    def take(self, one_of_each: bool) -> list[Item]:
        """Returns the next batch, which is empty at the end."""
        if self._stopped:
            return []
        while self._halves:
            if items := [item for item in self._halves.pop() if item[0].failure is None]:
                return items

        # Retries come second: they must neither hold up the first batch, nor wait for ever behind a backlog.
        retried = [one for one in self._retried if one.failure is None and not one.delivered]
        waiting = set(retried)
        self._whole = self._fill([one for one in self.progress if one not in waiting], one_of_each)
        if retried:
            self._halves.append(self._fill(retried, True))
        return self._whole or (self._halves.pop() if retried else [])

    def _fill(self, runs: list[Progress], one_of_each: bool) -> list[Item]:
        items: list[Item] = []
        most = self._settings.messages_max or BATCH_MESSAGES
        room = (self._settings.bytes_max or BATCH_BYTES) - len(self._before) - len(self._after) + 1
        for one in runs:
            if one.failure is None:
                events = one.events
                for position in range(one.delivered, len(events)):
                    room -= len(events[position]) + 1
                    if items and (room < 0 or len(items) == most):
                        return items
                    items.append((one, position))
                    if one_of_each:
                        break
        return items

    def request(self, items: list[Item], content_type: str) -> tuple[bytes, dict[str, str]]:
        """Returns the body and the headers for a batch. Its id is new with each lease, because a retry may have other messages."""
        body = b"".join((self._before, self._between.join([one.events[position] for one, position in items]), self._after))
        first, position = items[0]
        name = f"batch-{first.run.shard}-{first.run.fencing_token}-{position}-{len(items)}"
        headers = {**self._headers, "Spillway-Message-Id": name, "Spillway-Batch-Size": str(len(items))}
        if content_type:
            headers["Content-Type"] = content_type
        return body, headers

    def answered(self, items: list[Item], failures: Mapping[int, Outcome]) -> None:
        """Notes that the receiver took a batch, except for the messages at some positions in it."""
        for i, (one, _) in enumerate(items):
            if one.failure is None:
                if i in failures:
                    one.failure = failures[i]
                    self._stopped |= one.failure.action not in _OF_EVENTS
                else:
                    one.delivered += 1

    def failed(self, items: list[Item], outcome: Outcome) -> bool:
        """Notes that the receiver took nothing of a batch. Returns whether its messages will be sent again."""
        if outcome.action not in _OF_EVENTS or len(items) == 1:
            for one, _ in items:
                one.failure = outcome
            self._stopped = outcome.action not in _OF_EVENTS
            return False

        if self.repeats(items, outcome):
            self._halves.append(list(items))
        else:
            self._halves += items[len(items) // 2:], items[:len(items) // 2]
        return True

    def repeats(self, items: list[Item], outcome: Outcome) -> bool:
        """Returns whether a batch gets a second try as a whole: it has failed for the first time, soon, and in a way that may pass."""
        return items is self._whole and outcome.action is Action.RETRY and not outcome.timed_out


def message_of(item: Item) -> Message:
    """Returns the message that an item stands for."""
    return item[0].run.message_at(item[1])


def id_of(run: Run, message: Message) -> str:
    """Returns the id by which a receiver knows a message."""
    return message.id or f"{run.shard}-{message.sequence}"


def _as_json(payloads: list[bytes], on_one_line: bool) -> list[bytes]:
    """Returns the payloads up to the first one that is not a JSON value. Such a one could add events to a batch, or spoil all of it."""
    events = []
    for payload in payloads:
        try:
            if not payload.isascii():
                payload = payload.removeprefix(_BOM)
                payload.decode()
            _check_json(payload)
        except (ValueError, RecursionError):
            break
        events.append(payload.translate(None, b"\r\n") if on_one_line else payload)  # JSON has line ends only between its tokens
    return events


def _envelope(run: Run, position: int, payload: bytes) -> bytes:
    message = run.message_at(position)
    fields = {"id": id_of(run, message), "key": run.key, "lane": run.lane, "sequence": str(message.sequence), "attempt": message.attempt,
              "headers": dict(message.headers), "data": msgspec.Raw(payload)}
    if not position and run.gap is not None:
        fields["gap"] = run.gap.count
    return msgspec.json.encode(fields)
