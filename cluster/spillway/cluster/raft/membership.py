"""Decides when the members of a Raft group may change (R17, one change of members at a time, in
`rules.py`; Ongaro's thesis, chapter 4).

`configuration` says what a change is. These rules say when a leader may propose one, and who hears
of it:

- **One at a time.** The last configuration in the leader's log must be committed before the next is
  proposed. The Raft library, pysyncobj, has membership changes of its own, which are never used.
- **Not before the leader's first commit.** Its configuration and an uncommitted one of an earlier
  leader could otherwise be two changes apart, with majorities that share no node (Ongaro's
  correction of 2015).
- **A node joins as a learner.** A learner is sent the log, but does not vote. It is promoted to a
  voter once it has caught up. Before that, a majority might have to wait for it.
- **Never the leader itself.** A leader hands over before it is removed or demoted, so nobody leads
  a group without being a voter of it.
- **A removed or demoted node is told after the commit.** Until the change is committed, the old
  configuration may still need that node to elect a leader. If it had the entry already, it would
  no longer campaign, and would refuse its vote to every candidate that lacks the entry.
- **A new learner is told after the commit, too.** Otherwise it could receive all committed entries,
  find itself missing from the last configuration among them, and conclude that it was removed.
- **Anybody may get a vote.** Every replica votes for a candidate that is up to date, whether the
  two are members or not: a new voter may be needed before it knows that it is one. The candidate
  counts votes of the voters in its own log.
- **Enough voters in touch.** A change of the voters is refused if fewer of them than the new
  majority have responded lately: it could be neither committed nor undone. This check cannot
  foresee a voter that loses its disk during the change, which has the same effect in a group with
  fewer than three voters.

How a replica ends and comes back: the host drops a replica, with its log, once it has applied its
own removal and has everything that the leader had committed. Its term and vote stay on disk,
because the node may be added again and must not vote twice.

A replica that joins may have been dropped before, so it is treated like one that lost its disk (see
`recovery`): it does not campaign, vote or count until it has everything that was committed when it
asked. This prevents two errors. While it replays the log, it could reach an old configuration in
which it was a voter, or even the only one, and act on that. And with its empty log, it could vote
for a candidate that lacks committed entries.

The log that it replays may also contain its own earlier removal. So it is promoted only once it has
the later configuration that added it again. Otherwise a voter could be dropped for that old entry.
"""

from __future__ import annotations

from typing import NamedTuple

from spillway.cluster.errors import ChangeInFlight, ChangeInvalid, NotCaughtUp, NotLeading
from spillway.cluster.raft.configuration import Change, ChangeKind, Configuration
from spillway.cluster.raft.engine import Engine
from spillway.cluster.raft.journal import GroupJournal
from spillway.cluster.raft.seam import Timing, source

# A learner can be promoted if it is at most this many entries behind, as it will have them soon.
CAUGHT_UP_ENTRIES = 100
# A removed node is still sent entries for this long, so that it learns of its removal.
FAREWELL_SECONDS = 3.0


class _Removal(NamedTuple):
    """Describes a removal that this leader has proposed."""

    node_id: str
    entry: int  # its index in the log


class _RemovedNode(NamedTuple):
    """Describes a removed node that is still sent entries."""

    node_id: str
    until: float


class Membership:
    """Follows the members of a group as one replica's log has them, and checks changes on the
    leader."""

    def __init__(
        self, group: int, node_id: str, journal: GroupJournal, engine: Engine, timing: Timing
    ) -> None:
        self._group = group
        self._node_id = node_id
        self._journal = journal
        self._engine = engine
        self._timing = timing
        self.configuration = journal.configuration
        """The configuration that this replica uses."""
        self.leader_commit = 0
        """The leader's commit index when it was last heard."""
        self._pending = False  # whether the configuration may be uncommitted
        self._removal: _Removal | None = None
        self._removed_node: _RemovedNode | None = None

    @property
    def index(self) -> int:
        """Index of the entry with the configuration; 0 for the one that the group was founded
        with."""
        return self._journal.configuration_index

    @property
    def voting(self) -> bool:
        """Whether this replica may campaign."""
        return self._node_id in self.configuration.voters

    @property
    def removed(self) -> bool:
        """Whether this replica has applied its own removal. False while it lacks committed entries,
        which may add it again."""
        journal = self._journal
        return (
            # The configuration is from a change, not the founding one, and has been applied.
            0 < self.index <= journal.applied
            and self._node_id not in self.configuration
            # A leader has been heard, and this log reaches as far as that leader had committed.
            and (0 < self.leader_commit <= journal.last)
        )

    @property
    def settled(self) -> bool:
        """Whether a leader has nothing left to do for the last change."""
        return not self._pending and self._removal is None and self._removed_node is None

    @property
    def other_voters(self) -> list[str]:
        """The voters except this replica: their votes and acknowledgements count."""
        return [member for member in self.configuration.voters if member != self._node_id]

    @property
    def receivers(self) -> list[str]:
        """Nodes that a leader sends entries although their answers do not count. A node whose
        addition or demotion is not committed is left out."""
        before = self._journal.configuration_before if self._pending else None
        learners = [
            member
            for member in self.configuration.learners
            if member != self._node_id and (before is None or member in before.learners)
        ]
        return learners if self._removed_node is None else [*learners, self._removed_node.node_id]

    def follow(self) -> bool:
        """Adopts the last configuration in the log. Returns whether it is another one."""
        configuration = self._journal.configuration
        self._pending = self.index > self._engine.commit
        if configuration is self.configuration:
            return False
        self.configuration = configuration
        if self._removed_node is not None and self._removed_node.node_id in configuration:
            self._removed_node = None
        return True

    # Leader

    def check(self, change: Change, handing_over: bool) -> Configuration:
        """Returns the configuration after a change, if it may be made now. Raises ChangeRefused.
        `handing_over` says that the leadership is being transferred."""
        if not self._engine.serving:  # A leader serves once it has applied an entry of its term.
            raise NotLeading(f"this node does not lead group {self._group}")
        if self.index > self._engine.commit:
            raise ChangeInFlight(
                f"another change of group {self._group} is in progress, in entry {self.index}"
            )
        if handing_over:
            raise ChangeInFlight(f"the leadership of group {self._group} is being handed over")

        changed = self.configuration.after(change)
        if (
            change.kind in (ChangeKind.REMOVE, ChangeKind.DEMOTE)
            and change.node_id == self._node_id
        ):
            raise ChangeInvalid(
                f"node {self._node_id} leads group {self._group}; hand the leadership over first"
            )
        if change.kind is ChangeKind.PROMOTE:
            self._check_caught_up(change.node_id)
        if change.kind is not ChangeKind.ADD_LEARNER:  # A new learner does not alter the majority.
            alive = 1 + sum(
                self._in_touch(member) for member in changed.voters if member != self._node_id
            )
            if alive < changed.quorum:
                raise NotCaughtUp(
                    f"group {self._group} would have {len(changed.voters)} voters, but only "
                    f"{alive} are reachable"
                )
        return changed

    def _in_touch(self, node_id: str) -> bool:
        """Returns whether a node has acknowledged entries, and has responded within the shortest
        election timeout. `source.now` is the time by the clock that the Raft library is given."""
        engine = self._engine
        return engine.match_index(node_id) > 0 and engine.responded_since(
            node_id, source.now - self._timing.election_min
        )

    def _check_caught_up(self, node_id: str) -> None:
        match = self._engine.match_index(node_id)
        lacks = self._journal.last - match
        # However small its lag is, it must have the current configuration, and at least one entry.
        if lacks > CAUGHT_UP_ENTRIES or match < self.index or not match:
            raise NotCaughtUp(
                f"node {node_id} lacks {lacks} entries of group {self._group}; at most "
                f"{CAUGHT_UP_ENTRIES} may be missing"
            )

    def proposed(self, change: Change, index: int) -> None:
        """Notes that the leader has added a change to its log."""
        if change.kind is ChangeKind.REMOVE:
            self._removal = _Removal(change.node_id, index)

    def advance_change(self) -> bool:
        """Adds a removed node to `receivers` once its removal is committed, and takes it off again
        after FAREWELL_SECONDS. A leader calls this in every tick.

        Returns whether the caller must call `follow` and read `receivers` again. After the commit
        of any change, it keeps returning True until `follow` has been called.
        """
        if self._removal is not None and self._engine.commit >= self._removal.entry:
            self._removed_node = _RemovedNode(self._removal.node_id, source.now + FAREWELL_SECONDS)
            self._removal = None
            return True
        if self._removed_node is not None and source.now >= self._removed_node.until:
            self._removed_node = None
            return True
        return self._pending and self._engine.commit >= self.index

    def resigned(self) -> bool:
        """Ends a leadership. Returns whether the receivers have changed."""
        self._removal = None
        if self._removed_node is None:
            return False
        self._removed_node = None
        return True
