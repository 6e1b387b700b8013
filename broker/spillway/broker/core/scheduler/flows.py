"""Defines the scheduler's data: destinations, their tenants, consumers, their groups, and picks.

`index` and `scheduler` change these objects, and the latter explains the fair queueing that they
serve. Nothing here is stored. Each class states its invariants, which are true between two calls of
the scheduler; `Scheduler.check` verifies them.

These words are used throughout:

- Failures in this process trip a flow's circuit breaker. PASSING is its healthy state, and TRIPPED
  stops deliveries. HALF_OPEN lets one probe go out, and it is PROBING while that is out.
- A stop comes from outside: from an operator, or from a breaker in another process.
- A flow's start tag grows by cost / weight with each lease, and the flow with the lowest goes next.
  The virtual time is the tag of the latest pick. A flow that was idle starts again from there.
- Leases hang if they last many times longer than usual. The usual duration is an estimate that each
  flow moves a little up or down, at most once a second. That is its vote.
- Best-effort leases wait for funds: the CPU time that admission allows for them.
- A consumer on demand is a dispatcher, which asks for leases of one destination at a time.
- Limits are for the whole cluster, and each process enforces its part, a fraction of them.
- To `follow` a policy is to apply it, again after each change.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from spillway.broker.core.admission import prices
from spillway.broker.core.breaker_states import FOR_EVER, PASSING
from spillway.broker.core.policy import (
    UNLIMITED,
    Adaptive,
    Limit,
    Policy,
    TenantPolicy,
    tenant_limit,
    tenant_policy,
)
from spillway.broker.core.queue_names import (
    DestinationName,
    QueueName,
    encode_destination,
    is_internal,
    join_subject,
)
from spillway.broker.core.scheduler.limits import (
    Congestion,
    Permits,
    RateLimit,
    lower,
    permits_for,
    slots,
)
from spillway.broker.core.scheduler.names import NameQueue
from spillway.broker.core.tenant_settings import (
    UNIFORM,
    UNSET,
    SettingsSource,
    Tenancy,
    TenantSettings,
)
from spillway.contract.patterns import fits
from spillway.contract.policy import DEAD_LETTER, DISCARD
from spillway.primitives.concurrency import Concurrency, Round

# A failed lease adds this to `Tenant.failures`, and a success subtracts 1. So the count rises if
# more than a fifth of the leases fail.
FAILURE: Final = 4
# A failure that leaves `Tenant.failures` at this or more marks the tenant as failing. Four in a row
# are enough.
FAILING: Final = 4 * FAILURE
# The first guess of how long a lease lasts. A flow pays the difference when the lease ends.
DURATION_MS_START: Final = 1.0
# Stands for "no limit" on the messages of a pick.
MESSAGES_MAX: Final = 1 << 30
# Begins each name in the key of an internal group, whose consumer is the node itself. No client's
# pattern has a NUL, so no client can join that group.
INTERNAL_PATTERN_PREFIX: Final = "\0"
# A shorter usual duration counts as this one, so that slightly slow leases beside very quick ones
# do not count as hanging.
USUAL_MS_MIN: Final = 200.0
# 1/8 of the credit is for probes of destinations that were down, even if nothing else is free.
PROBES_PART: Final = 8
# The credit in use is averaged over USE_MS, and its peak fades with a half-life of USE_FADE_MS.
# That much credit is withheld from flows whose leases hang.
USE_MS: Final = 1000
USE_FADE_MS: Final = 7000


class TenantFractions(NamedTuple):
    """This process's parts of the limits of a destination's tenants, each above 0 and at most 1."""

    usual: float
    special: dict[bytes, float]  # the tenants whose part is not the usual one


# The fractions of a process that shares the limits with no other.
WHOLE = TenantFractions(1.0, {})


class FlowAccount:
    """What fair queueing knows of one flow: its start tag, and its leases that are out.

    Invariant: no count is negative, and without leases, `taken` and `due_sum` are 0.
    """

    __slots__ = ("due_sum", "duration_ms", "leased", "proven", "start", "taken", "voted_ms")

    def __init__(self) -> None:
        self.start = 0.0  # virtual start tag of its next lease
        self.leased = 0  # leases that are out
        self.taken = 0  # credit that they use
        # The sum of the times (ms) up to which its leases were charged in advance. So their number
        # times now, less this sum, is what they owe for lasting longer. That puts a flow whose
        # leases hang behind the others at once, and not only when they end.
        self.due_sum = 0
        # The moving average of how long its leases last.
        self.duration_ms = DURATION_MS_START
        self.proven = False  # at least one lease has come back
        # When it last voted on the usual duration of leases. That is also, within a second, when
        # its last lease ended.
        self.voted_ms = 0


class Tenant(FlowAccount):
    """One tenant of a destination: its ready queues, its limits, and what it has been served.

    Invariants:

    - It is in its destination's heap once if `queued` is set, and otherwise not at all.
    - If it has ready queues and a passable breaker, it is `queued` or `blocked`. Otherwise nothing
      would ever lease them. The converse is not true, as a tenant that can get no lease stays in
      the heap until a pick finds it at the top.
    - It has a `prober` only while its breaker is PROBING or TRIPPED.
    """

    __slots__ = (
        "asleep_until",
        "blocked",
        "breaker",
        "bucket",
        "burst_slots",
        "burst_until",
        "concurrency",
        "destination",
        "failing_until",
        "failures",
        "has_filter",
        "last_failed",
        "leases_max",
        "limit_fraction",
        "limited",
        "long_queue_until",
        "merged_messages",
        "name",
        "needs_larger_part",
        "paid_ms",
        "permits",
        "pickup",
        "prepaid",
        "price",
        "prober",
        "probes",
        "queued",
        "ready",
        "settings",
        "sheds",
        "slots",
        "stopped_until",
        "waits_until",
        "weight",
    )

    def __init__(
        self, name: bytes, destination: Destination, stopped_until: int, now_ms: int
    ) -> None:
        super().__init__()
        self.name = name
        self.destination = destination
        self.ready = NameQueue()  # queues that may be leased; they take turns
        # `Scheduler.charge` charges this in advance. With the default, a new tenant's first leases
        # would be nearly free, and it would get more than its share.
        self.duration_ms = destination.usual_ms
        self.queued = False  # is in destination.heap
        # By this time, one busy handler has given the others as much as the tenant is ahead.
        self.paid_ms = 0.0
        self.breaker = PASSING
        self.prober: Pick | None = None  # the breaker's probe, while it is out
        # The end of its stop (ms), FOR_EVER for a pause, or 0 without a stop.
        self.stopped_until = stopped_until
        # Whether a limit, a stop or a lack of funds keeps it out of the heap until it is woken.
        self.blocked = False
        # When a timer wakes it (ms), or 0. A timer with any other time is stale.
        self.asleep_until = 0
        self.weight = 1.0
        self.bucket: RateLimit | None = None
        self.leases_max = 0
        self.permits: Permits | None = None  # with `leases_max`, each lease needs one, too
        self.slots = 0  # leases that may be out at a time in this process; 0: no limit
        self.limit_fraction = destination.fraction_of(name)  # this process's part of its limits
        # Whether that part has been too small since it was last idle; see `limit_parts`.
        self.needs_larger_part = False
        self.limited = False  # whether limits must be checked before it is picked
        # Finds how many requests at a time the receiver at the tenant's own URL can take. Only a
        # tenant with many leases gets one.
        self.concurrency: Concurrency | None = None
        # Unless this is 0, it limits the leases of a burst until `burst_until` (ms); see `bursts`.
        self.burst_slots = 0
        self.burst_until = 0
        self.failures = 0  # grows with each failed lease, and shrinks with each that succeeds
        self.last_failed = False  # whether the lease that ended last has failed
        # Unless this is 0, the destination's adaptive limit applies to it, until a lease succeeds
        # after this time (ms).
        self.failing_until = 0
        self.probes = 0  # how many probes it has sent
        # What it has paid in advance from the `LeaseFunds` for its next lease, which is best
        # effort.
        self.prepaid = 0.0
        self.price = prices.MESSAGE  # the price of its last lease
        self.settings: TenantSettings = UNSET
        # Whether the policy has disabled the tenant, and dead-letters or discards its messages.
        self.sheds = False
        self.has_filter = False  # it sheds, or has a filter
        # It gets no lease before this time (ms), so that its batch can fill. FOR_EVER means that
        # its settings are not loaded yet, or forbid deliveries.
        self.waits_until = 0
        # The runtime's `Pickup` for which its bundle waits. The scheduler never reads it.
        self.pickup: object = None
        # Until this time (ms), one of its queues is assumed to have a backlog, as one lately had.
        self.long_queue_until = 0
        self.merged_messages = 0  # in its last bundle that waited for a pickup
        # Most tenants need only the defaults above, which saves looking up their policy.
        if destination.special or stopped_until:
            self.follow(now_ms)

    def follow(self, now_ms: int) -> None:
        """Applies this tenant's settings, and what the destination's policy says of it."""
        self._follow_settings()
        policy = self.destination.policy
        name = self.name.decode()
        overrides = tenant_policy(policy, name) or _ORDINARY
        self.weight = self.settings.weight or overrides.weight
        limit = self.settings.limit or tenant_limit(policy, name)
        self.bucket = _bucket(self.bucket, limit, self.limit_fraction, now_ms)
        self.leases_max = limit.leases_max
        self.permits = permits_for(
            self.permits, limit.leases_max if self.destination.uses_permits else 0
        )
        self.update_slots()
        # Unless this is set, the scheduler skips the check of the tenant's limits and of its stop,
        # so even a pause would be ignored.
        self.limited = limit != UNLIMITED or self.stopped_until != 0 or self.slots > 0

    def _follow_settings(self) -> None:
        destination = self.destination
        # Without traits, no tenant of this destination has ever had settings, so none are fetched.
        # None means that they are still being fetched.
        tenancy = destination.tenancy
        settings = (
            destination.settings_source.for_leases(
                join_subject(destination.name, self.name), tenancy
            )
            if tenancy.traits or tenancy.plans
            else UNSET
        )
        self.settings = settings or UNSET
        # The scheduler picks nothing until `settings_changed` ends this wait. Otherwise messages
        # would go out without the tenant's filter and endpoint, or to a tenant that is disabled.
        self.waits_until = (
            FOR_EVER if settings is None or settings.stops(destination.tenancy) else 0
        )
        # `BacklogFilter` removes all messages of a tenant that sheds. It gets only the queues of
        # tenants with `has_filter`.
        self.sheds = self.settings.disabled_ms > 0 and destination.policy.disabled_messages in (
            DEAD_LETTER,
            DISCARD,
        )
        self.has_filter = self.sheds or self.settings.filter != ""

    def needs_filtering(self) -> bool:
        """Returns whether its queues belong in the `filter_backlog`: it can get no lease now, but
        may have messages to drop."""
        return self.has_filter and (
            self.waits_until == FOR_EVER
            or self.breaker != PASSING
            or self.destination.breaker != PASSING
        )

    def next_price(self) -> float:
        """Returns what its next lease will probably cost: as much as the last, plus a surcharge if
        it is likely to fail."""
        # By `failures`, a tenant would pay the surcharge for dozens of successes after an outage.
        return self.price + (prices.FAILURE if self.breaker != PASSING or self.last_failed else 0.0)

    def is_best_effort(self) -> bool:
        """Returns whether the tenant's state makes its next lease best-effort. Otherwise that is
        best effort only if its queue is a backlog; see `Scheduler.defers`."""
        return self.breaker != PASSING or self.failures >= FAILING or self.ready.only_bulk()

    def update_slots(self) -> None:
        """Recomputes `slots`. Call it after a change of any limit on leases."""
        self.slots = self.destination.slots_of(self.leases_max, self.limit_fraction)
        if requests_max := self.destination.tenancy.requests_max:
            if self.concurrency is not None and self.destination.tenancy.requests_auto:
                requests_max = self.concurrency.limit
            self.slots = min(self.slots or requests_max, requests_max)
        if self.burst_slots:
            self.slots = min(self.slots or self.burst_slots, self.burst_slots)

    def __repr__(self) -> str:
        return (
            f"<Tenant {self.name!r}: {len(self.ready)} ready, {self.leased} leased, start "
            f"{self.start:.1f}>"
        )


class Destination:
    """A destination with work or leases: its limits, and the fair queue of its tenants.

    Invariants:

    - Its ready queues, its leases and `weights` are the sums of those of its tenants.
    - The leases of failing tenants are among its leases.
    - `heap` has only tenants that are in `tenants`.
    - It has a `prober` only while its breaker is PROBING or TRIPPED.
    """

    __slots__ = (
        "asleep_until",
        "blocked",
        "breaker",
        "bucket",
        "congestion",
        "crowded",
        "dispatcher_is_busy",
        "failing_leased",
        "flowing_since_ms",
        "groups",
        "healthy_ms",
        "heap",
        "leased",
        "leased_ms",
        "light",
        "light_ms",
        "limit_fraction",
        "limited",
        "name",
        "permits",
        "policy",
        "prober",
        "ready",
        "settings_source",
        "slots",
        "special",
        "stopped_until",
        "tenancy",
        "tenant_fractions",
        "tenants",
        "uses_permits",
        "usual_ms",
        "virtual",
        "weight",
        "weights",
    )

    def __init__(
        self,
        name: DestinationName,
        policy: Policy,
        stopped_until: int,
        limit_fraction: float,
        now_ms: int,
        settings_source: SettingsSource,
        uses_permits: bool,
    ) -> None:
        self.name = name
        # When its latest lease was granted, and since when they have followed each other without a
        # pause. Probes do not count.
        self.leased_ms = self.flowing_since_ms = 0
        self.dispatcher_is_busy = False  # as its latest demand has said
        self.uses_permits = uses_permits  # see `FlowIndex.use_permits`
        self.settings_source = settings_source
        # Which kinds of settings its tenants have. With UNIFORM they have none.
        self.tenancy: Tenancy = UNIFORM
        self.tenants: dict[bytes, Tenant] = {}
        self.weights = 0.0  # sum of the tenants' weights
        self.ready = 0  # queues of all tenants that may be leased
        self.heap: list[tuple[float, int, Tenant]] = []  # (start tag, order, tenant)
        self.virtual = 0.0  # virtual time: start tag of the last pick
        self.leased = 0
        self.usual_ms = DURATION_MS_START  # how long its quicker tenants' leases last
        # The last tenant that got a lease while it used little credit and had no more queues. It
        # will probably come again, so heavy tenants leave some credit free for it.
        self.light: Tenant | None = None
        self.light_ms = 0  # when that was
        self.groups: list[ConsumerGroup] = []  # the groups that lease from it

        # These fields mean the same as in a tenant.
        self.breaker = PASSING
        self.prober: Pick | None = None
        self.stopped_until = stopped_until
        self.blocked = False
        self.asleep_until = 0
        self.slots = 0
        self.permits: Permits | None = None
        self.bucket: RateLimit | None = None

        self.limit_fraction = limit_fraction  # this process's part of the destination's limits
        self.tenant_fractions = WHOLE
        # The adaptive limit, which applies to the failing tenants together and to no others.
        self.congestion = Congestion()
        # The leases that count against the adaptive limit.
        self.failing_leased = 0
        # The tenants that wait for room under the adaptive limit, as an ordered set.
        self.crowded: dict[Tenant, None] = {}
        self.healthy_ms = 0  # when a tenant that is not failing last had a success
        self.follow(policy, now_ms)

    def follow(self, policy: Policy, now_ms: int) -> None:
        """Applies a policy."""
        # Tenants take their limits from these two fields.
        self.policy = policy
        self.tenancy = self.settings_source.tenancy(self.name)
        self.weight = policy.weight
        self.bucket = _bucket(self.bucket, policy.limit, self.limit_fraction, now_ms)
        self.permits = permits_for(
            self.permits, policy.limit.leases_max if self.uses_permits else 0
        )
        self.congestion.follow(self._adaptive())
        # Whether any tenant may differ from the defaults.
        self.special = (
            bool(policy.tenants) or policy.tenant_limit != UNLIMITED or self.tenancy != UNIFORM
        )
        self.update_slots()

    def fraction_of(self, tenant: bytes) -> float:
        """Returns this process's part of a tenant's limits."""
        return self.tenant_fractions.special.get(tenant, self.tenant_fractions.usual)

    def slots_of(self, leases_max: int, fraction: float) -> int:
        """Returns the most that this process can get of a `leases_max`."""
        return leases_max if self.uses_permits else slots(leases_max, fraction)

    def _adaptive(self) -> Adaptive:
        # The adaptive limit protects receivers, and the outbox and holding queues have none.
        return _NEVER if is_internal(self.name) else self.policy.adaptive

    def update_slots(self) -> None:
        """Updates how many leases may be out in this process, and whether limits must be checked
        before it is picked."""
        # `pinned` is a fixed number of leases that an operator has set in place of the adaptive
        # limit.
        self.slots = lower(
            self.slots_of(self.policy.limit.leases_max, self.limit_fraction),
            slots(self.congestion.policy.pinned, self.limit_fraction),
        )
        # Unless this is set, the scheduler skips the check of the destination's limits and of its
        # stop, so even a pause would be ignored.
        self.limited = self.stopped_until != 0 or self.policy.limit != UNLIMITED or self.slots > 0

    def __repr__(self) -> str:
        return (
            f"<Destination {self.name!r}: {len(self.tenants)} tenants, {self.leased} leased, "
            f"breaker {self.breaker}>"
        )


_ORDINARY: Final = TenantPolicy()
_NEVER: Final = Adaptive(disabled=True)


def _bucket(old: RateLimit | None, limit: Limit, fraction: float, now_ms: int) -> RateLimit | None:
    """Returns the bucket for a new limit. It keeps the tokens of the old one, which come in at the
    old rate until now."""
    if not limit.per_second:
        return None
    bucket = RateLimit(limit, now_ms)
    if old is not None:
        # This is called only to refill the old bucket up to now.
        old.available(now_ms, fraction)
        # `FlowIndex` applies the policy again at each change of settings or stops. A full bucket
        # each time would let bursts exceed the rate limit.
        bucket.tokens = min(bucket.tokens, old.tokens)
        bucket.at = old.at
    return bucket


class BundleDemand(NamedTuple):
    """The bundles that a dispatcher wants for its batches; queue_service.proto has the fields."""

    messages: int
    size: int
    wait_ms: int
    one_per_queue: bool
    batches: int
    # Whether waits end at moments that all nodes share, so that the dispatcher can merge their
    # bundles.
    aligned: bool = False
    merges: bool = False


class Consumer:
    """Takes leases while it has credit. It is an open Lease stream or, on demand, one destination
    of such a stream."""

    __slots__ = (
        "active",
        "bundle",
        "bytes",
        "expired",
        "group",
        "isolates",
        "lease_ms",
        "leased",
        "messages",
        "name",
        "offered",
        "run_messages_max",
        "session",
        "silent_until",
        "sink",
    )

    def __init__(
        self, name: str, run_messages_max: int = 0, lease_ms: int = 0, session: str = ""
    ) -> None:
        self.name = name  # only for display
        # The shard stores this with each lease, so that `Granter.release_lost` finds the leases of
        # a broken stream.
        self.session = session  # stays the same when it reconnects
        self.run_messages_max = run_messages_max  # 0: the destination's policy
        self.lease_ms = lease_ms  # 0: the destination's policy
        self.isolates = False  # whether it handles suspects alone; see `core.suspects`
        self.bundle: BundleDemand | None = None
        # The runtime's `LeaseBuffer`, to which its runs are sent. The scheduler never reads it.
        self.sink: object = None
        # The credit that is left: messages or, on demand, leases. It is negative if credit was
        # withdrawn while a lease was being granted.
        self.messages = 0
        self.bytes = 0
        self.active = False  # is in its group's rotation
        self.offered = False  # has got credit since `work_stealing` last looked, and no lease since
        self.leased = 0  # leases of this process's shards that are out
        # Queues whose lease it has let expire, until they are picked again.
        self.expired: set[QueueName] | None = None
        # It has let a lease expire and said nothing since, so others go first until this ms.
        self.silent_until = 0
        self.group: ConsumerGroup | None = None

    def shuns(self, queue: QueueName, now_ms: int) -> bool:
        """Returns whether another consumer should rather get a queue."""
        return self.expired is not None and (now_ms < self.silent_until or queue in self.expired)

    def __repr__(self) -> str:
        return f"<Consumer {self.name!r}: credit {self.messages} messages, {self.bytes} bytes>"


class ConsumerGroup:
    """The consumers that have asked for the same destinations, and the fair queue of those.

    Each group has a virtual time of its own, so a destination has a start tag in each. If the tag
    were shared, a destination that one group has served for long would wait in a younger one until
    that has caught up.

    A group on demand has a single destination, and exists while that has work. Its credit is
    counted in leases.

    Invariants:

    - `heap` has each destination of `queued` once, and each of them has an account.
    - Each account is of a destination that the scheduler knows, and that lists this group.
    - `taken` and `weights` are the sums over `accounts`, and `probes` are among their leases.
    - `rotation` has each of its active consumers once, and no others.
    - Unless the group is on demand, `free` is the sum of its consumers' credit.
    """

    __slots__ = (
        "_use",
        "accounts",
        "busy",
        "busy_ms",
        "busy_squares",
        "consumers",
        "free",
        "globs",
        "heap",
        "internal",
        "names",
        "newcomer",
        "on_demand",
        "patterns",
        "probers",
        "probes",
        "queued",
        "rotation",
        "spare",
        "taken",
        "urged",
        "usual_ms",
        "variance",
        "virtual",
        "weights",
    )

    def __init__(
        self, patterns: frozenset[str], internal: bool = False, on_demand: bool = False
    ) -> None:
        # The key under which the scheduler finds this group.
        self.patterns = patterns
        self.internal = internal
        self.on_demand = on_demand
        if internal:
            patterns = frozenset(
                pattern.removeprefix(INTERNAL_PATTERN_PREFIX) for pattern in patterns
            )
        self.globs = [
            tuple(part.encode() for part in pattern.split("*"))
            for pattern in sorted(patterns)
            if "*" in pattern and not internal
        ]
        self.names = frozenset(
            encode_destination(pattern) for pattern in patterns if internal or "*" not in pattern
        )
        self.consumers: set[Consumer] = set()
        self.rotation: deque[Consumer] = deque()  # consumers with credit, which take turns
        self.free = 0  # credit that its consumers have left, in messages or leases
        # On demand: the dispatcher's free slots for requests, beyond the leases that it last asked
        # for.
        self.spare = 0
        self.taken = 0  # credit that leases use
        # The last tenant that got work when it had none, until it gets a lease; see `credit_hints`.
        self.newcomer: Tenant | None = None
        self.urged = False  # whether its consumers were asked for credit, and have given none yet

        self.heap: list[tuple[float, int, Destination]] = []  # (start tag, order, destination)
        self.queued: set[Destination] = set()  # destinations in the heap
        self.accounts: dict[Destination, FlowAccount] = {}  # what each destination gets of it
        self.weights = 0.0  # sum of these destinations' weights
        self.virtual = 0.0  # virtual time: start tag of the last pick

        self.probes = 0  # leases that are out as probes of destinations
        # Half-open destinations that stay out of the heap until there are fewer probes, in order.
        self.probers: dict[Destination, None] = {}

        # How long the leases of its quicker destinations last, at least USUAL_MS_MIN.
        self.usual_ms = USUAL_MS_MIN
        self.busy = 0  # credit times milliseconds of the leases since `busy_ms` that did not hang
        self.busy_squares = 0  # the same with the squares of their credit
        self.busy_ms = 0
        self._use = 0.0
        # The variance of `use`, if leases begin at random moments (a compound Poisson process).
        # `Scheduler._hangs` keeps two standard deviations of credit free, as a margin for bursts.
        self.variance = 0.0

    def matches(self, destination: DestinationName) -> bool:
        """Returns whether a destination's name is one of the names, or fits one of the patterns."""
        if self.internal:
            return destination in self.names
        return not is_internal(destination) and (
            destination in self.names or any(fits(parts, destination) for parts in self.globs)
        )

    def probes_enough(self) -> bool:
        """Returns whether a further probe of a destination must wait: probes use their part of the
        credit already, and at least as much as is free."""
        return self.probes >= self.free and self.probes * PROBES_PART >= self.free + self.taken

    def use(self, now_ms: int) -> float:
        """Returns how much credit was used lately by leases that did not hang: the most in any
        second. It fades with time.

        The call also ends a period of measurement, which is why `Scheduler.settled` makes it and
        ignores the result. Otherwise a peak would be averaged away over a long period.
        """
        elapsed = now_ms - self.busy_ms
        if elapsed >= USE_MS:
            fade: float = 0.5 ** (elapsed / USE_FADE_MS)
            self._use = max(self.busy / elapsed, self._use * fade)
            self.variance = max(self.busy_squares / elapsed, self.variance * fade)
            self.busy, self.busy_squares, self.busy_ms = 0, 0, now_ms
        return self._use


class Pick:
    """A queue that the scheduler chose for a consumer. If it is leased, call `charge`."""

    __slots__ = (
        "account",
        "accountable",
        "bundle",
        "bytes",
        "concurrency_window",
        "consumer",
        "credit",
        "due_ms",
        "duration_ms",
        "endpoint",
        "failed",
        "failing",
        "group",
        "merges",
        "messages_max",
        "parts",
        "probe",
        "probes_destination",
        "queue",
        "settles_late",
        "since_ms",
        "skips_pickup",
        "tenant",
        "unseen",
        "unsent",
        "whole",
    )

    def __init__(
        self,
        queue: QueueName,
        tenant: Tenant,
        consumer: Consumer,
        probe: bool,
        group: ConsumerGroup,
        account: FlowAccount,
    ) -> None:
        self.queue = queue
        self.tenant = tenant
        # This is copied now, because the settings may be gone when the lease is sent.
        self.endpoint = tenant.settings.endpoint
        self.consumer = consumer
        self.probe = probe  # a breaker is half open, so one message may be leased
        self.group = group
        self.account = account  # the account of its destination in the group
        self.messages_max = MESSAGES_MAX  # what the rate limits allow, at least 1

        # `charge` sets the fields from here to `due_ms`, and `settled` undoes the charge by them.
        self.duration_ms = 0.0  # its expected duration, for which it was charged
        self.probes_destination = False  # whether it is one of the group's probes
        self.failing = False  # whether it counts for the limit of the failing tenants
        # The window of requests in which its tenant's `concurrency` measures it. This `Round` is
        # not a round of the process.
        self.concurrency_window: Round | None = None
        self.credit = 0  # the credit that it uses, in messages or, on demand, leases
        self.bytes = 0  # the bytes of credit that it uses
        self.since_ms = 0  # when it was granted
        self.due_ms = 0  # when it was expected to end

        # A bundle is charged as one pick, the whole, which has a part for each lease. A part points
        # to the whole, and to the bundle in which its run waits for the others.
        self.whole: Pick | None = None
        self.bundle: object = None
        self.merges = False  # the consumer is to merge the bundle with those of other processes
        self.settles_late = False  # its settlement may wait until the consumer's next pickup
        self.skips_pickup = False  # it is not merged, although its destination's usual bundles are
        # In the whole, the number of parts that have not ended.
        self.parts = 0
        # In the whole, whether all parts with a known outcome have failed. In a single lease, False
        # once one of its messages is acknowledged.
        self.failed: bool | None = None
        self.unsent = False  # it, or one of its parts, has ended with a message that got no request
        # What its consumer has said: that no handler has seen what it gives back, and that an
        # expiry would be the fault of the first message.
        self.unseen = self.accountable = False

    def part(self, queue: QueueName, bundle: object) -> Pick:
        """Returns a pick for one lease of this bundle. The bundle ends when all of them are
        `settled`."""
        part = Pick(queue, self.tenant, self.consumer, self.probe, self.group, self.account)
        # Through `whole`, `Scheduler.settled` undoes the charge once and not for each part. Through
        # `bundle`, `PendingGrants` sends the runs together and not one by one.
        part.whole, part.bundle, part.since_ms = self, bundle, self.since_ms
        part.merges, part.settles_late = self.merges, self.settles_late
        part.skips_pickup = self.skips_pickup
        # `Scheduler.settled` counts this down. If it missed 0, the bundle would count against the
        # limits of its tenant and destination for ever.
        self.parts += 1
        return part
