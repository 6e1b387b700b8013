"""Delivers bundles as batches. The rules about leases are those of `courier`, which sends and counts the requests."""
from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from weakref import WeakSet

from spillway.client.endpoints import Batch
from spillway.client.errors import SpillwayError
from spillway.contract.limits import BATCH_BYTES, BATCH_MESSAGES, BUNDLE_BATCHES_MAX
from spillway.dispatcher.engine.batch import NOT_JSON, Batches, Item, Progress, id_of, message_of
from spillway.dispatcher.engine.blame import Event
from spillway.dispatcher.engine.courier import Courier, Sent
from spillway.dispatcher.http.batch_response import Refusal, Unreadable, refusals_in
from spillway.dispatcher.http.callers import Caller
from spillway.dispatcher.http.excerpt import without_echo
from spillway.dispatcher.http.result import Answer
from spillway.dispatcher.http.statuses import Action, Outcome, decide, readable
from spillway.dispatcher.source import Run
from spillway.v1.queue_service_pb2 import BundleDemand

SLICE_SECONDS = 0.25  # for the batches of a bundle; longer than for a run, because a bundle has a lease for each queue
AGAIN_SECONDS = 0.2  # before a batch that has failed once is sent again
MESSAGE_SECONDS = 0.00005  # of CPU time to read what a response says of a message; the receiver is charged for more


class BatchCourier:
    """Works for one version of a destination."""

    def __init__(self, courier: Courier, settings: Batch) -> None:
        self._courier = courier
        self._callers = courier.callers
        self._outside = courier.callers.shared.outside
        self._settings = settings
        self._partial = settings.partial or bool(settings.failed)
        self._partial_callers: WeakSet[Caller] = WeakSet()  # whose receivers refused single messages, whatever the settings say

    def demand(self) -> BundleDemand:
        """Returns what bundles to ask for: as many batches as can be sent in a slice of time."""
        settings = self._settings
        batches = max(1, min(BUNDLE_BATCHES_MAX, int(SLICE_SECONDS / self._courier.request_seconds)))
        return BundleDemand(messages=settings.messages_max or BATCH_MESSAGES, bytes=settings.bytes_max or BATCH_BYTES,
                            wait_ms=round(1000 * (settings.wait or 0)), one_per_queue=self._partial, batches=batches)

    async def deliver(self, runs: Sequence[Run]) -> None:
        """Sends the messages of a bundle, and settles each of its runs. If one lease is lost, the others are given back."""
        courier = self._courier
        if courier.withholds(runs):
            return
        caller = self._callers.of(runs[0].tenant, runs[0].endpoint)
        batches = Batches(runs, self._settings)
        shortest = min(runs, key=lambda run: run.seconds_left())
        until = self._outside.monotonic() + 2 * SLICE_SECONDS  # with room for requests that take longer than usual
        try:
            while not courier.stopping and (items := batches.take(self._partial or caller in self._partial_callers)):
                if (extension := courier.extend_if_short(shortest)) is not None:
                    await asyncio.gather(extension, *filter(None, [courier.extend_if_short(run) for run in runs if run is not shortest]))
                    shortest = min(runs, key=lambda run: run.seconds_left())
                if any(run.ended for run in runs):
                    break
                await self._send(caller, batches, items)
                if self._outside.monotonic() > until and not batches.halving:
                    break

                if finished := batches.remove_finished_live():
                    self._settle(finished)
                    runs = [one.run for one in batches.progress]
                    shortest = min(runs, key=lambda run: run.seconds_left())
        except asyncio.CancelledError:
            self._settle(batches.progress)
            raise
        except SpillwayError:
            pass  # a lease could not be extended

        self._settle(batches.progress)

    def _settle(self, progress: list[Progress]) -> None:
        for one in progress:
            if (outcome := one.outcome) is NOT_JSON:
                self._courier.count(outcome, 0)
            self._courier.settle(one.run, one.delivered, outcome)

    async def _send(self, caller: Caller, batches: Batches, items: list[Item]) -> None:
        courier, first = self._courier, items[0]
        body, headers = batches.request(items, self._callers.target.content_type)
        sent = await courier.exchange_batch(caller, items, body, headers)
        answer, outcome = sent.exchange.answer, sent.guess
        try:
            with answer.metered(MESSAGE_SECONDS * len(items)):
                failures = self._failures(caller, answer, items) if outcome.action is Action.ACK else None
        except Unreadable as error:
            failures, outcome = None, Outcome(Action.RETRY, reason=f"HTTP {answer.status}: {_shown(str(error), answer, body)}")

        if failures is None:
            await self._failed(sent, batches, items, outcome)
            return
        self._judge_each(sent, items, failures)
        batches.answered(items, failures)
        if len(failures) < len(items):
            courier.count(outcome, answer.status, len(items) - len(failures))
        for position in sorted(failures, reverse=True):
            first, outcome = items[position], failures[position]
            courier.count(outcome, answer.status)
        courier.attempts.note(sent.exchange, first[0].run, message_of(first), outcome, len(items), len(failures))

    async def _failed(self, sent: Sent, batches: Batches, items: list[Item], guess: Outcome) -> None:
        """Handles a batch of which nothing was taken."""
        courier, first = self._courier, items[0]
        outcome = courier.judge(sent, guess, _event(first) if len(items) == 1 else None)
        if len(items) > 1 and outcome.action is Action.RETRY and outcome.delay is not None:
            outcome = replace(outcome, action=Action.PARK)  # the receiver has said when to come back, and halves would come sooner

        again = batches.failed(items, outcome)
        courier.count(outcome, sent.exchange.answer.status, 0 if again else len(items))
        courier.attempts.note(sent.exchange, first[0].run, message_of(first), replace(outcome, action=Action.RETRY) if again else outcome,
                              len(items), len(items))
        if again and batches.repeats(items, outcome):
            await asyncio.sleep(AGAIN_SECONDS)

    def _judge_each(self, sent: Sent, items: list[Item], failures: dict[int, Outcome]) -> None:
        """Notes what a batch's answer says of each message. If the receiver took some, the others' failures are their own."""
        if len(failures) < len(items):
            self._courier.taken(sent, (_event(item) for position, item in enumerate(items) if position not in failures))
        else:
            for position in sorted(failures):
                failures[position] = self._courier.judge(sent, failures[position], _event(items[position]))

    def _failures(self, caller: Caller, answer: Answer, items: list[Item]) -> dict[int, Outcome]:
        """Returns the outcomes of the messages that an answer names as failed, by their positions. Raises Unreadable."""
        refusals = refusals_in(answer, self._settings, len(items), lambda: [id_of(one[0].run, message_of(one)) for one in items])
        if refusals:
            self._partial_callers.add(caller)
        outcomes = {position: self._outcome(refusal, answer, items[position]) for position, refusal in refusals.items()}
        return {position: outcome for position, outcome in outcomes.items() if outcome.action is not Action.ACK}

    def _outcome(self, refusal: Refusal, answer: Answer, item: Item) -> Outcome:
        """Judges the status of one message as that of a request. It never parks the destination, which has just answered."""
        text = _shown(refusal.text, answer, message_of(item).payload)
        if not refusal.status:
            return Outcome(Action.RETRY, reason=f"refused in a batch: {text}".removesuffix(": "))
        outcome = decide(Answer(refusal.status, answer.headers, text=text), self._outside.wall(), self._callers.target.rules)
        return replace(outcome, action=Action.RETRY) if outcome.action is Action.DOWN else outcome


def _event(item: Item) -> Event:
    run = item[0].run
    return Event(run.key, run.shard, message_of(item).sequence)


def _shown(text: str, answer: Answer, payload: bytes) -> str:
    """Returns a receiver's words without secrets or what they repeat of the payload."""
    return text and readable(without_echo(answer.excerpt(text.encode(errors="replace")), payload))
