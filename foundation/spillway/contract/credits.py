"""Flow control for a consumer: it splits the consumer's credit, which is how many more messages and
bytes it will accept, over the nodes that it leases from. Pure: the time is an argument.

A consumer limits messages and bytes in all, but each Lease stream takes credit of its own.
`CreditSplitter` gives the streams their parts, by these rules:

- Messages that are delivered but not settled, plus the unused credit at all nodes, never exceed the
  total. Only standby credit comes on top of that.
- Credit that comes back with a settlement goes first to nodes that have used theirs up. Among
  those, the node that has just delivered is the consumer's *home* for a moment, and comes first, so
  that an acknowledgement and its credit share a request. Then the next node has its turn.
- A node that says that a quiet tenant waits is *urgent*, and gets the next credit out of turn.
- A node that leaves its credit unused is *idle* until it delivers again. If another node has used
  up its credit, that of idle nodes is withdrawn and moves. The longer a round trip takes, the later
  a node is idle, or a loaded cluster would spend its time on moving credit.
- While the consumer has room, an idle node without credit gets one message of *standby* credit, so
  that a new message leaves at once. If several nodes use theirs at the same time, the consumer
  gives the `surplus` back.
- With many nodes, that would take too many requests. So they say when they are *dry*: without work.
  Dry nodes keep a small reserve, for a first message, and lose even that if another node has work
  and no credit. The rules above then apply to the others.

A node is *hungry* while it has used up its messages or its bytes of credit.

Both ends count bytes as the size of the serialized `spillway.v1.Message`. A node may overdraw its
bytes by one message, because a large one must not get stuck. The next credit pays that back first.

Both ends keep the balance of a stream as a plain sum: given - withdrawn - delivered. A withdrawal
and a delivery may cross, because a node decides on a lease some milliseconds before it sends it.
Then both ends see a balance below zero for a moment, and the next credit fills it up first.

Withdrawn credit rests for REST_SECONDS before it goes to another node, so that a delivery that
crossed the withdrawal still finds it unspent. If a delivery comes later than that, `surplus` is
positive, and the consumer gives that many messages back at once. From then on, credit that is
withdrawn from that node rests longer; otherwise a slow node would always be too late. The rest is
halved, step by step, once no delivery has crossed a withdrawal for a while.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

# How long the last credit may take to visit every node. A node is the home for as long.
CYCLE_SECONDS = 0.045
STANDBY_ROUND_TRIPS = 8  # Standby credit takes two requests, which a busy consumer seldom needs.
# A lease that was being replicated when its credit was withdrawn arrives within this time.
REST_SECONDS = 0.010
REST_SECONDS_MAX = 0.5  # the same for a slow node
# A rest lasts at least this many times as long as the last delivery that crossed a withdrawal took.
REST_FACTOR = 1.5
# A lengthened rest is halved after this many times its length without such a delivery.
REST_HALVING_FACTOR = 4
DWELL_SECONDS_MAX = 0.010  # credit that a node has not used for this long is idle
DWELL_SECONDS_MIN = 0.002
DWELL_ROUND_TRIPS = 1.5  # are added to that
ROUND_TRIP_SECONDS_MAX = 1.0
ROUND_TRIP_DECAY = 0.75  # of the longest recent round trip, with each quicker one
_ALL = 1 << 63  # more credit than there can be
HOME_GIFTS_MAX = 16  # in a row, however quick the jobs are
# With this many nodes or processes, consumers ask them to say when they are dry.
HINTS_FROM = 5
# After this many gifts out of turn, one follows in turn. A node with ever new tenants would
# otherwise starve the others.
JUMPS_MAX = 3
# An urgent node keeps its credit this much longer. A busy one would otherwise lose the credit
# before it has got round to using it.
URGENT_DWELL_SECONDS = 0.05


class Change[Node](NamedTuple):
    """Says how much credit to give to a node. Negative amounts are withdrawn."""

    node: Node
    messages: int
    bytes: int


class _Account:
    """One node's balance."""

    __slots__ = (
        "active_at",
        "bytes",
        "bytes_turn",
        "crossed_at",
        "dry",
        "eligible",
        "hungry_since",
        "idle",
        "messages",
        "reserved",
        "rest",
        "rested",
        "resting_bytes",
        "resting_messages",
        "resting_until",
        "standby",
        "standby_at",
        "turn",
        "urgent",
        "withdrawn_at",
    )

    def __init__(self, now: float, turn: int) -> None:
        self.messages = 0  # unused at the node
        self.bytes = 0
        self.eligible = True  # False if `prefer` has left it out
        self.idle = False
        self.standby = False  # whether it has one message and one byte more than these balances
        self.standby_at = -math.inf  # when it last got that
        self.dry = False
        self.urgent = False
        self.reserved = True  # whether it keeps a reserve while it is dry
        # Since when it has been out of credit, or None if it has some.
        self.hungry_since: float | None = now
        self.active_at = now  # when it last delivered, or last got credit
        self.turn = turn  # grows with each gift of messages; the node with the lowest one is next
        self.bytes_turn = turn  # the same for bytes
        self.rest = REST_SECONDS  # how long credit that is withdrawn from it rests
        self.withdrawn_at = now  # when credit was last withdrawn
        # Whether that was to rest. Otherwise the total has shrunk, and no rest would have helped.
        self.rested = True
        self.crossed_at = now  # when a delivery last crossed a withdrawal
        # Credit that was withdrawn, but that a delivery which crossed the withdrawal may still use.
        self.resting_messages = 0
        self.resting_bytes = 0
        self.resting_until = 0.0


class CreditSplitter[Node]:
    """Splits `messages` and `bytes` of credit over nodes, which are any hashable values. The totals
    `messages_max` and `bytes_max` may be changed at any time, and the next `plan` follows them.
    While one of them is 0, all credit is withdrawn."""

    def __init__(self, messages: int, bytes: int) -> None:
        if messages < 1 or bytes < 1:
            raise ValueError(f"credit must be positive, not {messages} messages and {bytes} bytes")
        self.messages_max = messages
        self.bytes_max = bytes
        self.messages_out = 0  # delivered but not settled
        self.bytes_out = 0
        self._accounts: dict[Node, _Account] = {}
        self._turn = 0
        self._jumps = 0  # gifts in a row to urgent nodes
        self._home: _Account | None = None
        self._home_seconds = 0.0  # for how long its messages have kept the consumer's credit
        self._round_trip = 0.0

    def __repr__(self) -> str:
        nodes = ", ".join(f"{node}: {account.messages}" for node, account in self._accounts.items())
        return (
            f"<CreditSplitter {self.messages_out}/{self.messages_max} out, {self.free_messages} "
            f"free, unused {{{nodes}}}>"
        )

    # Events

    def add(self, node: Node, now: float) -> None:
        """Notes that a stream to a node is being opened. It has no credit yet."""
        assert node not in self._accounts, f"{node!r} has a stream already"
        self._accounts[node] = _Account(now, self._turn)

    def remove(self, node: Node) -> None:
        """Notes that a node's stream has ended, which frees its unused credit. Does nothing if
        there is no such stream."""
        if self._accounts.pop(node, None) is self._home:
            self._home = None

    def prefer(self, nodes: Iterable[Node]) -> None:
        """Gives credit to these nodes only, because the others have nothing to lease. Credit that
        the others have moves."""
        preferred = set(nodes)
        for node, account in self._accounts.items():
            account.eligible = node in preferred

    def hinted(self, node: Node, dry: bool, now: float) -> None:
        """Notes that a node has said that it is dry (it has no work), or that it has work again."""
        account = self._accounts.get(node)
        if account is not None:
            account.dry, account.reserved, account.idle = dry, True, False
            account.hungry_since, account.active_at = None, now

    def responded(self, seconds: float) -> None:
        """Notes how long a node has taken to commit a settlement. A lease takes about as long."""
        self._round_trip = max(
            min(seconds, ROUND_TRIP_SECONDS_MAX), ROUND_TRIP_DECAY * self._round_trip
        )

    def urged(self, node: Node) -> None:
        """Notes that a node has asked for the next credit."""
        account = self._accounts.get(node)
        if account is not None and account.messages <= 0:
            account.urgent, account.idle = True, False

    def delivered(self, node: Node, messages: int, bytes: int, now: float) -> None:
        """Notes what a node delivered."""
        self.messages_out += messages
        self.bytes_out += bytes
        account = self._accounts.get(node)
        if account is None:
            return  # the stream has ended, but the messages still count as delivered
        account.messages += account.standby - messages
        account.bytes += account.standby - bytes
        account.active_at, account.idle, account.standby = now, False, False
        if account is not self._home and not self._stays_home:
            self._home, self._home_seconds = account, 0.0
        if account.messages < 0 and account.rested:
            # The delivery crossed a withdrawal, which therefore brought less. It may have been an
            # earlier one than the last, so the time since the last one may be too short.
            longer = 2 * account.rest if account.resting_until <= now else account.rest
            account.rest = min(
                REST_SECONDS_MAX, max(longer, REST_FACTOR * (now - account.withdrawn_at))
            )
            account.crossed_at = now
            account.resting_messages = max(0, account.resting_messages + account.messages)
        if account.bytes < 0:
            account.resting_bytes = max(0, account.resting_bytes + account.bytes)
        if account.messages <= 0 or account.bytes <= 0:
            account.hungry_since = account.hungry_since if account.hungry_since is not None else now

    def settled(self, messages: int, bytes: int) -> None:
        """Notes that delivered messages were settled, or never will be."""
        self.messages_out -= messages
        self.bytes_out -= bytes
        assert self.messages_out >= 0, "more settled than delivered"

    # State

    @property
    def free_messages(self) -> int:
        """Messages of credit that are neither delivered, nor at a node, nor resting."""
        free = self.messages_max - self.messages_out
        for account in self._accounts.values():
            free -= account.messages + account.resting_messages
        return free

    @property
    def free_bytes(self) -> int:
        """The same for bytes. Negative while large messages overdraw them."""
        free = self.bytes_max - self.bytes_out
        for account in self._accounts.values():
            free -= account.bytes + account.resting_bytes
        return free

    @property
    def surplus(self) -> int:
        """How many more messages than allowed are delivered, and must be given back at once. At
        most 0, unless a delivery that crossed a withdrawal came after the withdrawn credit had
        rested."""
        return self.messages_out - self.messages_max

    @property
    def is_overbooked(self) -> bool:
        """Whether nodes have credit for which the consumer has no room, until the next `plan`."""
        return self.surplus >= 0 and any(
            account.messages > 0 or account.standby for account in self._accounts.values()
        )

    @property
    def _stays_home(self) -> bool:
        home = self._home
        return home is not None and not home.idle and self._home_seconds < CYCLE_SECONDS

    def unused(self, node: Node) -> tuple[int, int]:
        """Returns the messages and bytes of credit that a node has left; zeros if it has no
        stream."""
        account = self._accounts.get(node)
        return _balance(account) if account else (0, 0)

    # Decisions

    def plan(self, now: float) -> list[Change[Node]]:
        """Returns the changes of credit to send to the nodes now. They count as sent."""
        if self._is_used_up():
            return []
        accounts = self._accounts.values()
        before = [_balance(account) for account in accounts]
        eligible = self._eligible()
        dwell = self._dwell_seconds(len(eligible))
        for account in accounts:
            if account.resting_until <= now:
                if (
                    account.resting_messages
                    and now - account.crossed_at > REST_HALVING_FACTOR * account.rest
                ):
                    account.rest = max(REST_SECONDS, account.rest / 2)
                account.resting_messages = account.resting_bytes = 0
            if account.messages > 0 < account.bytes and _idle_at(account, dwell) <= now:
                account.idle = True

        self._repay()
        self._reclaim(now)
        if dry := [account for account in accounts if account.dry]:
            self._keep_reserves(dry, eligible, now)
        busy = [account for account in eligible if not account.idle]
        if eligible and self.messages_max > 0 and self.bytes_max > 0:
            self._give_messages(busy or eligible, now)
            self._give_bytes(eligible, now)
            for account in eligible:
                if account.idle or account.messages > 0 < account.bytes:
                    account.hungry_since = None
                elif account.hungry_since is None:
                    account.hungry_since = now
            self._withdraw_idle(eligible, now)
        for account in accounts:
            self._plan_standby(account, bool(busy), now)

        changes = []
        for (node, account), (messages, bytes_) in zip(self._accounts.items(), before, strict=True):
            new_messages, new_bytes = _balance(account)
            if new_messages != messages or new_bytes != bytes_:
                changes.append(Change(node, new_messages - messages, new_bytes - bytes_))
        return changes

    def _is_used_up(self) -> bool:
        """Returns whether the consumer holds all its credit, so that there is nothing to move."""
        if self.messages_out != self.messages_max or not self.messages_max:
            return False
        for one in self._accounts.values():
            if one.messages or one.standby or one.resting_messages or one.resting_bytes:
                return False
        return self.free_bytes >= 0

    def _dwell_seconds(self, nodes: int) -> float:
        """Returns how long a node's credit must be unused before the node is idle."""
        visit = CYCLE_SECONDS / max(nodes, 1) - REST_SECONDS
        quick = max(DWELL_SECONDS_MIN, min(DWELL_SECONDS_MAX, visit))
        return quick + DWELL_ROUND_TRIPS * self._round_trip

    def _eligible(self) -> list[_Account]:
        return [one for one in self._accounts.values() if one.eligible and not one.dry]

    @property
    def _standby_seconds(self) -> float:
        """How often an idle node gets standby credit while others are busy."""
        return CYCLE_SECONDS + STANDBY_ROUND_TRIPS * self._round_trip

    def _needs_standby(self, account: _Account) -> bool:
        return (
            account.idle
            and account.eligible
            and not account.dry
            and (account.messages <= 0 or account.bytes <= 0)
            and not account.resting_messages
            and self.messages_out < self.messages_max
            and self.bytes_out < self.bytes_max
        )

    def _plan_standby(self, account: _Account, others_are_busy: bool, now: float) -> None:
        if not self._needs_standby(account):
            # A delivery that comes soon after a rest may still be the late one of a slow node.
            if account.standby and now - account.withdrawn_at > REST_SECONDS_MAX:
                account.rested = False
            account.standby = False
        elif not account.standby and (
            not others_are_busy or account.standby_at + self._standby_seconds <= now
        ):
            account.standby, account.standby_at = True, now

    def wake_time(self, now: float) -> float | None:
        """Returns when to call `plan` even if nothing happens until then, or None if there is no
        need."""
        if self._is_used_up():
            return None
        accounts = self._accounts.values()
        times = [one.resting_until for one in accounts if one.resting_messages or one.resting_bytes]
        if len(accounts) < 2:
            return max(now, min(times)) if times else None
        eligible = self._eligible()
        dwell = self._dwell_seconds(len(eligible))
        hungry = [one.hungry_since + dwell for one in eligible if one.hungry_since is not None]
        if hungry and not times:
            if donors := [_idle_at(one, dwell) for one in self._donors(eligible)]:
                times = [max(min(hungry), min(donors))]
            elif any(one.dry and (one.messages > 0 or one.bytes > 0) for one in accounts):
                times = [min(hungry) + CYCLE_SECONDS]
        if waiting := [one for one in eligible if not one.standby and self._needs_standby(one)]:
            times.append(min(one.standby_at for one in waiting) + self._standby_seconds)
            times += [
                _idle_at(one, dwell)
                for one in eligible
                if not one.idle and one.messages > 0 < one.bytes
            ]
        return max(now, min(times)) if times else None

    def _repay(self) -> None:
        """Fills up balances below zero first, because their credit counts as free although it is
        spent."""
        free_messages, free_bytes = self.free_messages, self.free_bytes
        for account in self._accounts.values():
            if account.messages < 0 < free_messages:
                amount = min(-account.messages, free_messages)
                account.messages += amount
                free_messages -= amount
            if account.bytes < 0 < free_bytes:
                amount = min(-account.bytes, free_bytes)
                account.bytes += amount
                free_bytes -= amount

    def _reclaim(self, now: float) -> None:
        """Withdraws what exceeds the total, first from the nodes that have most. That happens when
        the total shrinks, or when a stream ends that has overdrawn. Withdraws everything if the
        total is 0."""
        lacking = -self.free_messages if self.messages_max > 0 else _ALL
        for account in (
            sorted(self._accounts.values(), key=lambda account: -account.messages)
            if lacking > 0
            else ()
        ):
            if lacking <= 0 or account.messages <= 0:
                break
            amount = min(lacking, account.messages)
            account.messages -= amount
            account.withdrawn_at, account.rested = now, False
            lacking -= amount
        lacking = -self.free_bytes if self.bytes_max > 0 else _ALL
        for account in (
            sorted(self._accounts.values(), key=lambda account: -account.bytes)
            if lacking > 0
            else ()
        ):
            if lacking <= 0 or account.bytes <= 0:
                break
            amount = min(lacking, account.bytes)
            account.bytes -= amount
            account.withdrawn_at, account.rested = now, False
            lacking -= amount

    def _keep_reserves(self, dry: list[_Account], eligible: list[_Account], now: float) -> None:
        """Brings dry nodes back to their reserve once they have less than half or more than twice
        of it. All reserves together are at most half of the total. A node whose reserve was needed
        elsewhere gets none until its next hint, or a busy consumer would move the credit back and
        forth."""
        needed = any(
            account.hungry_since is not None and account.hungry_since + CYCLE_SECONDS <= now
            for account in eligible
        )
        reserve = (
            self.messages_max // (2 * len(self._accounts)),
            self.bytes_max // (2 * len(self._accounts)),
        )
        free_messages, free_bytes = self.free_messages, self.free_bytes
        for account in dry:
            account.reserved &= not needed
            messages, bytes_ = (
                reserve if account.reserved and account.eligible and all(reserve) else (0, 0)
            )
            if account.messages > 2 * messages or account.bytes > 2 * bytes_:
                _withdraw_and_rest(
                    account,
                    max(0, account.messages - messages),
                    max(0, account.bytes - bytes_),
                    now,
                )
            elif messages and (2 * account.messages <= messages or 2 * account.bytes <= bytes_):
                more = max(0, min(messages - account.messages, free_messages))
                more_bytes = max(0, min(bytes_ - account.bytes, free_bytes))
                account.messages, free_messages = account.messages + more, free_messages - more
                account.bytes, free_bytes = account.bytes + more_bytes, free_bytes - more_bytes

    def _give_messages(self, eligible: list[_Account], now: float) -> None:
        """Hands out the free messages of credit, first to the nodes that have the fewest."""
        free = self.free_messages
        if free <= 0:
            return
        share = max(1, self.messages_max // len(eligible))
        may_jump = self._jumps < JUMPS_MAX
        home = self._home
        if home is not None and home.messages <= 0:
            # A job that is shorter than a round trip is not worth a move.
            seconds = now - home.active_at - self._round_trip
            self._home_seconds += max(CYCLE_SECONDS / HOME_GIFTS_MAX, seconds)
        if not (self._stays_home and may_jump):
            home = self._home = None
        order = sorted(
            eligible,
            key=lambda one: (
                one.messages,
                not (may_jump and one.urgent),
                one is not home,
                one.turn,
            ),
        )
        self._jumps = self._jumps + 1 if may_jump and order[0].urgent else 0
        for account, amount in zip(
            order, _level_up([account.messages for account in order], free), strict=True
        ):
            # A node that has plenty can wait until a request to it is worth its cost.
            if amount and (account.messages * 2 <= share or amount * 4 >= share):
                account.messages += amount
                account.active_at = now + (URGENT_DWELL_SECONDS if account.urgent else 0)
                account.urgent = False
                self._turn += 1
                account.turn = self._turn

    def _give_bytes(self, eligible: list[_Account], now: float) -> None:
        """Hands out the free bytes in the same way, to the nodes that have messages of credit."""
        free = self.free_bytes
        takers = sorted(
            (account for account in eligible if account.messages > 0),
            key=lambda account: (account.bytes, account.bytes_turn),
        )
        if free <= 0 or not takers:
            return
        share = max(1, self.bytes_max // len(eligible))
        for account, amount in zip(
            takers, _level_up([account.bytes for account in takers], free), strict=True
        ):
            if account.messages == 1:  # The rest stays free for the node that is next.
                amount = min(amount, max(0, share - account.bytes))
            if amount and (account.bytes * 2 <= share or amount * 4 >= share):
                if account.bytes <= 0:
                    # Only now can it use its messages of credit.
                    account.active_at = max(account.active_at, now)
                account.bytes += amount
                self._turn += 1
                account.bytes_turn = self._turn

    def _donors(self, eligible: list[_Account]) -> list[_Account]:
        bytes_lack = any(account.messages > 0 >= account.bytes for account in eligible)
        return [one for one in self._accounts.values() if _has_spare_credit(one, bytes_lack)]

    def _withdraw_idle(self, eligible: list[_Account], now: float) -> None:
        """Withdraws idle credit if another node has had none for a while. Waits until the last
        withdrawal has rested, to see what it brings before it takes more."""
        if any(
            account.resting_messages or account.resting_bytes
            for account in self._accounts.values()
            if not account.dry
        ):
            return
        dwell = self._dwell_seconds(len(eligible))
        if not any(
            account.hungry_since is not None and account.hungry_since + dwell <= now
            for account in eligible
        ):
            return

        donors = [one for one in self._donors(eligible) if _idle_at(one, dwell) <= now]
        if not donors:
            return
        if self.messages_max < len(eligible):
            # One at a time; otherwise all credit would rest at once.
            donors = [min(donors, key=lambda account: account.active_at)]

        for account in donors:
            # A node that may still get work loses only half of its spare credit at a time.
            if account.eligible and account.messages > 0:
                messages = (account.messages + 1) // 2
                bytes_ = account.bytes if messages == account.messages else (account.bytes + 1) // 2
            else:
                messages, bytes_ = max(account.messages, 0), account.bytes
            _withdraw_and_rest(account, messages, max(bytes_, 0), now)


def _balance(account: _Account) -> tuple[int, int]:
    """Returns the messages and bytes of credit as the node counts them."""
    return account.messages + account.standby, account.bytes + account.standby


def _idle_at(account: _Account, dwell: float) -> float:
    """Returns when a node is idle, unless it delivers. One that has been slow gets more time."""
    return account.active_at + dwell + account.rest - REST_SECONDS


def _withdraw_and_rest(account: _Account, messages: int, bytes: int, now: float) -> None:
    """Withdraws credit from a node, and lets it rest."""
    account.messages -= messages
    account.bytes -= bytes
    account.resting_messages += messages
    account.resting_bytes += bytes
    account.resting_until = now + account.rest
    account.withdrawn_at = account.active_at = now
    account.rested = True


def _has_spare_credit(account: _Account, bytes_lack: bool) -> bool:
    """Returns whether a node has credit that another may need more. `bytes_lack` says that some
    node has messages of credit, but no bytes."""
    if account.dry:
        return False
    if not account.eligible:
        return account.messages > 0 or account.bytes > 0
    return account.bytes > 0 and (account.messages > 0 or bytes_lack)


def _level_up(levels: list[int], amount: int) -> list[int]:
    """Divides `amount` so that the lowest of the ascending `levels` rise evenly (water filling).
    Returns what each gets."""
    level = levels[0]
    count = len(levels)
    for i in range(1, len(levels)):
        cost = (levels[i] - level) * i
        if cost > amount:
            count = i
            break
        amount -= cost
        level = levels[i]
    each, rest = divmod(amount, count)
    gifts = [level + each + (1 if i < rest else 0) - levels[i] for i in range(count)]
    return gifts + [0] * (len(levels) - count)
