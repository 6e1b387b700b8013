"""Defines the result of cleaning a message. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from spillway.contract.hidden_message import Hidden
from spillway.contract.plans.results import Checked
from spillway.dispatcher.ports import Message


class CleanMessage:
    """Is a Message as its receiver may see it, together with its ordering key. Its payload is known
    to be a JSON object or array."""

    def __init__(self, original: Message, parts: Hidden, original_id: str) -> None:
        self.original = original
        self.id = parts.id
        self.has_new_id = self.id != original_id
        self.headers: Mapping[str, str] = parts.headers
        self.payload = parts.payload
        self.key = parts.key
        # These keep the violations of a message that was cleaned in advance, to be reported later.
        self.event_name = ""
        self.checked: Checked | None = None

    @property
    def sequence(self) -> int:
        """See Message."""
        return self.original.sequence

    @property
    def uid_tag(self) -> str:
        """See Message."""
        return self.original.uid_tag

    @property
    def attempt(self) -> int:
        """See Message."""
        return self.original.attempt
