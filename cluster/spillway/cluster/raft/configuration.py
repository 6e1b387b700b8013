"""Defines the configuration of a Raft group: its voters, which count for majorities, and its
learners, which only receive the log. This module checks changes to it and encodes it, without I/O.

A configuration is an entry of the log. A replica uses the last one in its log, committed or not. If
that entry is cut off, the replica returns to the one before it (Ongaro's thesis, 4.1). A restart
therefore finds the configuration in the log. Each entry has the whole configuration and not just
the change, so a replica need not know earlier ones.

A change adds or removes at most one voter. Any majority before it then shares a node with any
majority after it, so the two cannot elect different leaders or commit different entries. See
`membership` for when a change is allowed.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

import msgspec
from spillway.cluster.errors import ChangeInvalid

VOTERS_MAX = 7
LEARNERS_MAX = 128  # every node that does not vote in the meta group is a learner there
NODE_ID_LENGTH_MAX = 255


class ChangeKind(enum.Enum):
    """Names what can happen to the membership of a node."""

    ADD_LEARNER = "add-learner"
    PROMOTE = "promote"  # makes a learner that has caught up a voter
    DEMOTE = "demote"  # makes a voter a learner, so that its replica goes on
    REMOVE = "remove"  # ends the replica of a learner or a voter


@dataclass(frozen=True, slots=True)
class Change:
    """Changes the membership of one node."""

    kind: ChangeKind
    node_id: str


class _Row(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    voters: list[str]
    learners: list[str]


@dataclass(frozen=True, slots=True)
class Configuration:
    """Lists the members by node id, sorted. It has no voters on a replica that has not heard of
    any; such a replica never campaigns."""

    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()

    @classmethod
    def of(cls, voters: list[str]) -> Configuration:
        """Returns the configuration of a group that is founded with these voters."""
        return cls(tuple(sorted(voters)))

    @property
    def quorum(self) -> int:
        """How many voters make a majority."""
        return len(self.voters) // 2 + 1

    def __contains__(self, node_id: object) -> bool:
        return node_id in self.voters or node_id in self.learners

    def after(self, change: Change) -> Configuration:
        """Returns the configuration after a change. Raises ChangeInvalid if the change makes no
        sense."""
        node_id, kind = change.node_id, change.kind
        if kind is ChangeKind.ADD_LEARNER:
            if node_id in self:
                raise ChangeInvalid(f"node {node_id} is already a member")
            if not 0 < len(node_id) <= NODE_ID_LENGTH_MAX:
                raise ChangeInvalid(f"a node id has 1 to {NODE_ID_LENGTH_MAX} characters")
            return Configuration(self.voters, self._with_learner(node_id))

        if node_id not in self:
            raise ChangeInvalid(f"node {node_id} is not a member")
        learners = tuple(member for member in self.learners if member != node_id)
        if kind in (ChangeKind.REMOVE, ChangeKind.DEMOTE):
            if self.voters == (node_id,):
                raise ChangeInvalid(f"node {node_id} is the only voter; add another one first")
            if kind is ChangeKind.DEMOTE:
                if node_id in self.learners:
                    raise ChangeInvalid(f"node {node_id} is already a learner")
                learners = self._with_learner(node_id)
            return Configuration(
                tuple(member for member in self.voters if member != node_id), learners
            )

        if node_id in self.voters:
            raise ChangeInvalid(f"node {node_id} is already a voter")
        if len(self.voters) == VOTERS_MAX:
            raise ChangeInvalid(f"there are {VOTERS_MAX} voters; remove one first")
        return Configuration(tuple(sorted((*self.voters, node_id))), learners)

    def _with_learner(self, node_id: str) -> tuple[str, ...]:
        if len(self.learners) == LEARNERS_MAX:
            raise ChangeInvalid(f"there are {LEARNERS_MAX} learners; promote or remove one first")
        return tuple(sorted((*self.learners, node_id)))

    def encode(self) -> bytes:
        """Returns its bytes, always the same for the same members."""
        return msgspec.msgpack.encode(_Row(list(self.voters), list(self.learners)))


def _field_count(data: bytes) -> int:
    try:
        return len(msgspec.msgpack.decode(data, type=list))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return 0


def decode_configuration(data: bytes) -> Configuration:
    """Returns the configuration that `encode` made bytes of. Raises ValueError."""
    try:
        row = msgspec.msgpack.decode(data, type=_Row)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        newer = (
            f" ({parts} parts, and this version reads 2: run the newer version that wrote it)"
            if (parts := _field_count(data)) > 2
            else ""
        )
        raise ValueError(
            f"a configuration of {len(data)} bytes does not parse: {error}{newer}"
        ) from None
    voters, learners = row.voters, row.learners
    everybody = {*voters, *learners}
    if (
        voters != sorted(voters)
        or learners != sorted(learners)
        or len(everybody) != len(voters) + len(learners)
    ):
        raise ValueError("the nodes of a configuration are out of order or repeated")
    if len(voters) > VOTERS_MAX or len(learners) > LEARNERS_MAX:
        raise ValueError(
            f"a configuration has {len(voters)} voters and {len(learners)} learners; at most "
            f"{VOTERS_MAX} and {LEARNERS_MAX} are allowed"
        )
    if not all(0 < len(node_id) <= NODE_ID_LENGTH_MAX for node_id in everybody):
        raise ValueError("a configuration has a node id that is empty or too long")
    return Configuration(tuple(voters), tuple(learners))
