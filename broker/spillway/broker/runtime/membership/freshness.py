"""Knows whether this process's directory may be out of date, and keeps the process from acting on
old pauses, policies and tokens.

A node's first process has its replica of the meta group, and passes the directory on to the others
(`siblings`). Either link can fail. `services.auth.freshness_check` then delays or refuses calls:
those of all clients, or only those with tokens that are stored in the directory.

    state        after                calls of        are       grants leases   hands shards over
    starting                          all clients     delayed   no              if leaderless
    leaderless   ELECTION_SECONDS     stored tokens   delayed   yes             no
    leaderless   LEADERLESS_SECONDS   stored tokens   refused   yes             yes
    silent       SILENT_SECONDS       stored tokens   delayed   no              no
    silent       GONE_SECONDS         all clients     refused   no              yes

A process is starting until it has caught up once. It is leaderless while it lacks the meta group's
leader. Silent means that it does not hear from its first process.

While new calls are delayed, open streams go on, so a slow election or a busy first process fails no
call. A leaderless node goes on granting: there may be no leader anywhere, and shards work without
one. After ELECTION_SECONDS it steps aside, which asks its peers to hand it no shards. So shards
stay where they are if all nodes are leaderless.

A new cluster is founded at the lowest feature level, and old data has a low one, too. Below
`features.BASELINE` a process can write nothing, so it counts as leaderless. It also waits a moment
for a higher level, as it would refuse what its version offers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple

from spillway.broker.core import features
from spillway.broker.runtime.membership.feature_levels import Levels
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.shards import Shards
from spillway.cluster.raft.host import IDLE_SECONDS, RaftHost
from spillway.system.backup import META_GROUP

log = logging.getLogger(__name__)

# A starting process polls faster, because all its clients wait.
POLL_SECONDS, START_POLL_SECONDS = 0.25, 0.02
# Other nodes give up on a silent process after 1.5 s, so one that is merely busy is heard sooner.
SILENT_SECONDS = 2.0
# A first process that died is back sooner than this, so its restart causes no changes of leader.
GONE_SECONDS = 4.0
# This is longer than an election that succeeds at once.
ELECTION_SECONDS = 2.5
# This is longer than an election with a split vote, and as long as calls wait for any other leader.
LEADERLESS_SECONDS = 5.0
# A starting process waits only this long for a higher feature level, because a node that is down
# can delay that without limit.
RISING_SECONDS = 3.0

STARTING = "this node has not caught up with the meta group since it started; try another node"
LEADERLESS = (
    "this node has no contact with the meta group's leader, so it cannot tell whether a token is "
    "revoked; try another node"
)
SILENT = "this process has lost contact with its node's first process; try another node"


class Doubt(NamedTuple):
    """Why the directory may be out of date, and what follows from that. The defaults mean no
    doubt."""

    why: str = ""
    # Whether all calls are affected, and not only those with stored tokens.
    concerns_all: bool = False
    # Whether those calls are refused, and not only delayed.
    refuses: bool = False
    # Whether the process may grant leases.
    grants: bool = True
    # Whether it asks its peers to hand it no leaderships.
    steps_aside: bool = False
    # Whether it gives up those that it has.
    hands_over: bool = False


def doubt_of(caught_up: bool, leaderless_seconds: float, silent_seconds: float) -> Doubt:
    """Returns what the rows of the module's table that apply add up to."""
    if silent_seconds >= GONE_SECONDS:
        return Doubt(
            SILENT, concerns_all=True, refuses=True, grants=False, steps_aside=True, hands_over=True
        )

    aside = leaderless_seconds >= ELECTION_SECONDS
    leaderless = leaderless_seconds >= LEADERLESS_SECONDS
    if not caught_up:
        return Doubt(
            STARTING, concerns_all=True, grants=False, steps_aside=aside, hands_over=leaderless
        )
    silent = silent_seconds >= SILENT_SECONDS
    why = SILENT if silent else LEADERLESS if aside else ""
    return Doubt(
        why, refuses=leaderless, grants=not silent, steps_aside=aside, hands_over=leaderless
    )


class Freshness:
    """Watches where the directory comes from: the meta group's leader, and in all but the first
    process, that process."""

    def __init__(
        self, context: Context, host: RaftHost, members: Members, shards: Shards, levels: Levels
    ) -> None:
        self._context = context
        self._levels = levels
        self._host = host
        self._members = members
        self._shards = shards
        self.doubt = doubt_of(caught_up=False, leaderless_seconds=0.0, silent_seconds=0.0)
        self._caught_up = False
        """Whether the directory has once had all that was committed. After a start it has only what
        was saved, which may be nothing."""
        self.led = False
        """Whether the node's replica of the meta group keeps up with a leader, on whichever
        node."""
        self.on_doubt: Callable[[], None] = lambda: None
        """Called when `doubt` has changed."""
        self.on_check: Callable[[], None] = lambda: None
        """Called regularly, about once a second in an idle process."""
        self._leaderless_seconds = self._silent_seconds = self._led_seconds = 0.0
        self._checked_at = self._heard_at = context.clock.monotonic()

    def start(self) -> None:
        """Marks the directory as outdated. Call it before the Raft host runs, or a shard could
        grant leases by the directory from before the restart."""
        self._checked_at = self._context.clock.monotonic()
        self._shards.outdated = not self.doubt.grants

    async def run(self) -> None:
        """Updates `doubt` until it is cancelled. Only a process in good contact slows down when
        idle."""
        while True:
            if self.led and self._caught_up and self._silent_seconds <= IDLE_SECONDS + POLL_SECONDS:
                await self._context.idle_timer.pause(POLL_SECONDS)
            else:
                await asyncio.sleep(
                    POLL_SECONDS if self._caught_up or self.doubt.hands_over else START_POLL_SECONDS
                )
            self._check()
            # In a cluster of several nodes, the node's other processes stop granting leases, and
            # then refuse all clients, if the heartbeats that this causes stay away.
            self.on_check()

    def heard(self, led: bool) -> None:
        """Notes that the first process has passed on all it knows, and its `led`."""
        self.led = led
        self._silent_seconds = 0.0
        self._heard_at = self._context.clock.monotonic()
        self._decide()

    def _check(self) -> None:
        host = self._host
        now = self._context.clock.monotonic()
        # Time in which this process stood still does not count: what the others said meanwhile
        # waits in its sockets. So a machine that is short of CPU time gives them longer.
        passed = min(
            now - self._checked_at,
            IDLE_SECONDS if self._context.idle_timer.idle() else 2 * POLL_SECONDS,
        )
        self._checked_at = now
        if host.process.first:
            # A disk that hangs stops the host's turns, but not the event loop. The replica would
            # then seem to have a leader while it applies nothing.
            is_turning = host.turned is not None and now - host.turned < SILENT_SECONDS
            self.led = (
                is_turning
                and self._context.feature(features.BASELINE)
                and host.is_led(META_GROUP)
                and (self.led or host.groups[META_GROUP].caught_up)
            )

        # Only time with a leader counts towards RISING_SECONDS, as `led` is 0 or 1.
        self._led_seconds += passed * self.led
        # A node that is alone misses nothing: without it, nothing changes.
        if len(self._members) > 1 or not self._caught_up:
            self._leaderless_seconds += passed
        if len(self._members) > 1 and not host.process.first:
            self._silent_seconds += min(passed, now - self._heard_at)
        self._decide()
        # A node that is stopping hands over by itself (`RaftHost.hand_over`). `step_aside(False)`
        # would invite the leaderships back.
        if not self._shards.stopping:
            host.step_aside(self.doubt.steps_aside)
            if self.doubt.hands_over:
                host.transfer_all()

    def _decide(self) -> None:
        if self.led:
            self._leaderless_seconds = 0.0
            # The level is `rising` while it is below this node's highest, and no connected node is
            # too old for the next one.
            self._caught_up = (
                self._caught_up or self._led_seconds >= RISING_SECONDS or not self._levels.rising()
            )
        doubt = doubt_of(self._caught_up, self._leaderless_seconds, self._silent_seconds)
        if doubt == self.doubt:
            return

        if doubt.refuses and not self._shards.stopping:
            log.warning(
                "refusing %s: %s",
                "all clients" if doubt.concerns_all else "stored tokens",
                doubt.why.partition(";")[0],
            )
        elif self.doubt.refuses and not doubt.refuses:
            log.info("serving all clients again")
        self.doubt = doubt
        # While this is set, `leasing.granting` grants nothing, `jobs.upkeep` expires nothing,
        # `balance` moves no replica, and forwarded settlements are refused. `start` has set it, and
        # only this line clears it.
        self._shards.outdated = not doubt.grants
        # Queues may have waited for leases to be allowed again.
        self._shards.take_turn()
        # `freshness_check` now wakes the calls that it has delayed, and ends the open streams that
        # are refused, whose token may have been revoked.
        self.on_doubt()
