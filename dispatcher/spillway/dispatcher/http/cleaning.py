"""Checks a tenant's events against its tracking plan, and then hides their fields.

Both come before the mapping, so no expression can put a hidden value into a request.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from spillway.contract import exact_json
from spillway.contract.event_names import name_in_headers, name_of
from spillway.contract.field_rules import UNREADABLE
from spillway.contract.hidden_message import Hidden
from spillway.contract.plans.checker import TOO_EXPENSIVE, VALID, concealed, unchecked
from spillway.contract.plans.plan import DEAD_LETTER, HOLD
from spillway.contract.plans.results import Checked
from spillway.contract.trial import TEST_HEADER, TEST_KEY_PREFIX
from spillway.dispatcher.http.plans import PlanSteps
from spillway.dispatcher.http.tenant_senders import TenantSender
from spillway.dispatcher.mapping.cleaning_steps import PlanEvaluator, rule_of
from spillway.dispatcher.mapping.parts import Evaluated, Failed, Step, Variables
from spillway.dispatcher.mapping.workers import BUSY, BUSY_SECONDS, Subject
from spillway.dispatcher.ports import Action, Message, Outcome, Run

_STOPPING: Final = {HOLD: Action.HOLD, DEAD_LETTER: Action.REJECT}
_NO_VARIABLES: Final[Variables] = {}
USUAL_BYTES_MAX: Final = 4096
_TOO_LARGE: Final = "hiding the fields of this payload takes too much time or memory"


class CleanMessage:
    """Is a Message as its receiver may see it, together with its ordering key."""

    def __init__(self, original: Message, parts: Hidden) -> None:
        self.sequence = original.sequence
        self.uid_tag = original.uid_tag
        self.attempt = original.attempt
        self.id = parts.id
        self.headers: Mapping[str, str] = parts.headers
        self.payload = parts.payload
        self.key = parts.key


class Cleaner:
    """Cleans the messages of one run or bundle."""

    def __init__(self, sender: TenantSender, subject: Subject) -> None:
        self._sender = sender
        self._subject = subject
        self._shared = sender.group.shared
        self._plan: PlanSteps | None = None
        if sender.plan_digest:
            self._plan = self._shared.plans.known(sender.plan_tenant, sender.plan_digest)
        self._lacks_plan = bool(sender.plan_digest) and self._plan is None
        self.usual: CleanMessage | None = None
        """What `clean_if_usual` has made; None if the message stays as it is."""

    def clean_if_usual(self, run: Run, message: Message) -> bool:
        """Cleans a small event without violations, and parses it only once for that. Returns False
        for any other, which needs `clean`."""
        payload, runner, sender = message.payload, self._shared.runner, self._sender
        if self._lacks_plan or len(payload) > USUAL_BYTES_MAX:
            return False
        if (began := runner.begin_unmetered(self._subject)) is None:
            return False
        try:
            event = exact_json.decode(payload)
            is_usual = type(event) is dict and self._is_planned(event, payload)
            if is_usual and sender.field_rules is not None:
                secret = sender.hash_secret(run.tenant)
                parts = sender.field_rules.apply_to(
                    secret, event, run.key, message.id, message.headers
                )
                self.usual = None if parts is None else CleanMessage(message, parts)
                is_usual = parts is not None
        except (ValueError, RecursionError):
            is_usual = False
        runner.end_unmetered(self._subject, began)
        return is_usual

    def _is_planned(self, event: dict[str, Any], payload: bytes) -> bool:
        if (plan := self._plan) is None:
            return True
        name = event.get("event")
        step = plan.by_name.get(name) if type(name) is str else None
        if step is None:
            if not (name := name_of(payload)):
                return False
            step = plan.by_name.get(name, plan.unplanned)
        evaluator = self._shared.runner.compiled(step)
        return (
            isinstance(evaluator, PlanEvaluator)
            and evaluator.is_short(payload, _NO_VARIABLES)
            and evaluator.accepts(event)
        )

    async def clean(self, run: Run, message: Message) -> CleanMessage | Outcome | None:
        """Returns what is sent instead of a message, or why nothing is; None if it stays as it is.
        Raises ValueError if the key for hashes cannot be read."""
        sender, runner, payload = self._sender, self._shared.runner, message.payload
        if self._lacks_plan:
            plan = await self._shared.plans.fetched(
                run.destination, sender.plan_tenant, sender.plan_digest
            )
            if isinstance(plan, Outcome):
                return plan
            self._plan, self._lacks_plan = plan, False

        is_changed = False
        if self._plan is not None:
            name = name_of(payload) or name_in_headers(message.headers)
            step = self._plan.by_name.get(name, self._plan.unplanned)
            result = await runner.evaluate(self._subject, step, payload, _NO_VARIABLES)
            # A test event tries the connection, and is in nobody's plan.
            if result is not VALID and not _is_test(run, message):
                if (outcome := self._judge(run, message, name, step, result)) is not None:
                    return outcome
                if isinstance(result, Checked) and result.payload is not None:
                    payload, is_changed = result.payload, True

        if sender.hide_step is None:
            if not is_changed:
                return None
            return CleanMessage(
                message, Hidden(payload, run.key, message.id, dict(message.headers))
            )
        variables: Variables = {
            "secret": sender.hash_secret(run.tenant),
            "key": run.key,
            "id": message.id,
            "headers": dict(message.headers),
        }
        result = await runner.evaluate(self._subject, sender.hide_step, payload, variables)
        if isinstance(result, Hidden):
            return CleanMessage(message, result)
        assert isinstance(result, Failed)
        if result.busy:
            return _parked(result)
        return Outcome(
            Action.REJECT, reason=UNREADABLE if result.reason == UNREADABLE else _TOO_LARGE
        )

    def _judge(
        self, run: Run, message: Message, name: str, step: Step, result: Evaluated
    ) -> Outcome | None:
        """Reports the violations of a message, and returns its outcome if they stop it."""
        if isinstance(result, Failed):
            if result.busy:
                return _parked(result)
            result = unchecked(rule_of(step), TOO_EXPENSIVE)
        assert isinstance(result, Checked)
        if not result.violations:
            return None
        name, checked = concealed(name, result, self._sender.field_rules)
        self._shared.note_violations(run, message, name, checked)
        action = _STOPPING.get(checked.action)
        return None if action is None else Outcome(action, reason=checked.reason)


def _is_test(run: Run, message: Message) -> bool:
    return run.key.startswith(TEST_KEY_PREFIX) and TEST_HEADER in message.headers


def _parked(failure: Failed) -> Outcome:
    reason = failure.reason
    if failure is BUSY:
        reason = "the tenant's tracking plan or field rules have exceeded its share of CPU time"
    return Outcome(Action.PARK, BUSY_SECONDS, reason)
