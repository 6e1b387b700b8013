"""Decides which queue is leased next: hierarchical start-time fair queueing over destination ->
tenant -> queue.

The scheduler is pure, and nothing of it is stored. It is rebuilt from the shards. The granter
(`runtime.leasing.granting`) calls `pick` and `charge`, and a shard's leader calls `settled` when
the lease ends. One scheduler serves all shards that a process leads, so fairness does not depend on
how queues hash.

A *flow* is a tenant inside its destination, or a destination inside a consumer group. In start-time
fair queueing (Goyal, Vin, Cheng, SIGCOMM 1996) each flow has a virtual start tag. The flow with the
smallest tag goes next, and its tag grows by cost / weight. The virtual time is the tag of the
latest pick. A flow that returns from idleness starts at the current virtual time, so it is neither
ahead nor behind. The cost is what is scarce: the time for which a consumer is occupied, and bytes.
It is estimated at the pick, and corrected when the lease ends. The queues of one tenant take turns,
with runs of bounded length (as in deficit round robin, Shreedhar and Varghese 1996). That takes
O(1), and two bytes beside the name of a waiting queue.

The index (`index`) may have a queue that has changed since it was added. The caller of `pick`
checks the queue, and calls `charge` only if it can be leased now. Either way it has left the index.
So nothing is ever searched for and removed.

Consumers cannot be preempted: a lease stays out until it ends. So a fair order of turns is not
enough, and four rules say what a flow leaves to others while it has its turn alone:

- A lease that lasts longer than was charged for is charged while it lasts. So a flow with such
  leases is behind the others now, and not only when they end.
- The last eighth of the credit is kept from tenants that use more than an eighth of it already, as
  long as a light tenant of the destination, which uses little credit and has no backlog, was served
  within a second. So a burst does not make that tenant wait for its slots.
- Leases hang if they last ten times as long as is usual, and at least two seconds. A flow whose
  leases hang, or usually do, or none of whose leases has come back yet, gets more than its weighted
  share of the credit only under two conditions: nobody else waits, and as much stays free as the
  quick leases lately used, plus a margin for bursts and an eighth of the credit. So hanging leases
  do not pile up in the moments in which the others have nothing to give. What is usual is what the
  quicker flows take. Each flow has a vote on it, not each lease, because leases that hang end
  together. The first quarter of a dispatcher's slots is open to flows none of whose leases has come
  back yet. Otherwise, for some time after a peak, each new tenant's batch would wait beside free
  slots.
- Probes of destinations that were down use no more than an eighth of the credit, or as much as is
  free beside them. So many dead destinations, whose probes take long to fail, do not keep the
  others waiting.

This is guaranteed: the others keep their weighted share of the credit (less one lease, as leases
are whole) from tenants whose leases hang. If they want less than that, at random moments, they do
not wait for such tenants at all. Three things are not guaranteed, and last no longer than the
leases. A tenant whose leases have come back quickly, and then hang, may take more within two
seconds, in moments in which the others have nothing to give. A flow that is alone, or among others
that want little, is not restrained for those who may come. New tenants whose leases hang may take
that first quarter.

Limits are checked when the turn of a destination or tenant comes: messages a second, leases at a
time, and the limit that adapts to failures. If nothing is left, the flow leaves the index until a
timer or the end of a lease brings it back. So a limit costs O(log n) once, whatever waits behind
it, and never hides other flows.

The limit that adapts to failures applies only to the tenants that have been failing lately,
together. If a receiver is overloaded, that is all of them. If only some tenants fail, the others
feel nothing of it.

A probe should be what is most likely to succeed. Behind a circuit breaker wait the queues and
tenants that tripped it, and there may be thousands that will never succeed. So most probes are the
queue that came last, of a tenant that has not failed.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace
from math import sqrt
from typing import Final

from spillway.broker.core.admission import prices
from spillway.broker.core.breaker_states import (
    FOR_EVER,
    HALF_OPEN,
    PASSABLE,
    PASSING,
    Trigger,
    after,
)
from spillway.broker.core.queue_names import (
    QueueName,
)
from spillway.broker.core.scheduler.bursts import limit_burst
from spillway.broker.core.scheduler.demands import Demands
from spillway.broker.core.scheduler.flows import (
    DURATION_MS_START,
    FAILING,
    FAILURE,
    USE_MS,
    USUAL_MS_MIN,
    Consumer,
    ConsumerGroup,
    Destination,
    FlowAccount,
    Pick,
    Tenant,
)
from spillway.broker.core.scheduler.invariants import check_invariants
from spillway.broker.core.tenant_settings import URLS
from spillway.contract.limits import CONCURRENCY
from spillway.primitives.concurrency import Concurrency

COST_PER_MESSAGE_MS: Final = 0.05  # what a message costs a consumer beside its bytes and time
COST_PER_BYTE_MS: Final = 1 / 65_536  # 64 KiB cost as much as a millisecond of a consumer's time
# The weight of one lease in the moving average of a flow's durations.
DURATION_GAIN: Final = 0.2
# A longer lease counts as one of this length, which bounds the debt that it leaves to its flow.
DURATION_MS_MAX: Final = 3_600_000
# 1/8 of a group's credit is kept from tenants that use more than 1/8 of it.
HEADROOM: Final = 8
# A dispatcher with less than 1/4 of a destination's slots in use has room for leases that may hang.
IDLE: Final = 4
LIGHT_MS: Final = 1000  # the headroom is kept for this long after a lease of a light tenant
# Leases hang once they last this many times the usual time, or USUAL_MS_MIN if that is
# longer.
HANG_TIMES: Final = 10
# A flow has one vote on what is usual in this time, however many of its leases end.
VOTE_MS: Final = 1000
# A vote multiplies the usual duration by USUAL_UP if its lease took longer, and else divides it by
# USUAL_DOWN. About 27 steps up undo one step down, so the estimate follows the quickest flows. If
# it were a median, hanging would be usual where most flows hang, at the latest when their leases
# expire at once.
USUAL_UP = 1.01
USUAL_DOWN = 1.3
# The measured use of credit fades, but never to 0. Below this, nothing is kept free for it.
USE_MIN: Final = 0.01
# A flow whose leases hang is checked again after this long, as nothing signals that the others have
# stopped needing the credit.
NAP_MS: Final = 100
# A failing tenant stays under the adaptive limit for at least this long, so that a lucky success
# does not free it.
FAILING_MS: Final = 10_000
# A tenant that waits for the adaptive limit is checked again after this long, if no lease ends.
CROWDED_MS: Final = 1000
# One probe in this many is the queue that has waited longest, or it would starve at a receiver
# whose rate limit lets only probes pass.
OLDEST_EVERY: Final = 3
# The most that automatic concurrency gives a tenant in each process, so that a few endpoints which
# begin to hang cannot take a whole dispatcher.
TENANT_CONCURRENCY_MAX: Final = 512
# Bounds the memory for the queues whose leases one consumer has let expire.
EXPIRED_MAX: Final = 4096
# Others are preferred to a consumer for this long after it let a lease expire. If it is suspended,
# keepalive has ended its stream by then.
SILENT_MS: Final = 45_000
# A destination's deliveries count as interrupted if it gets no lease for PAUSE_MS. A busy
# dispatcher may ask for no lease for over a second, so BUSY_PAUSE_MS applies then.
PAUSE_MS: Final = 1000
BUSY_PAUSE_MS: Final = 5000
# A tenant with at most this many waiting queues has no burst or import, and one of its messages
# counts as live work for this long while it only waits for its turn.
FEW_QUEUES: Final = 32
TURN_MS_MAX: Final = 30_000
# How much a failed lease counts as a sign of overload. The scheduler does not know why it failed,
# so it counts only in part.
PRESSURE: Final = 1 / 3


class Scheduler(Demands):
    """Picks queues for consumers, and learns from each lease what it really cost. Time comes in as
    an argument."""

    def check(self) -> None:
        """Raises AssertionError if an invariant that `flows` states is broken.

        It changes nothing, but visits every flow, so it is for tests and simulations.
        """
        check_invariants(self)

    # Picking

    def pick(self, group: ConsumerGroup, now_ms: int) -> Pick | None:
        """Returns the next queue for the next consumer of a group, None if there is no queue
        or no consumer with credit. If it is leased, call `charge` before the next pick. While the
        group's heap is empty, there is nothing to ask for."""
        # Consumers that have used up their credit leave the rotation only here.
        rotation = group.rotation
        while rotation:
            consumer = rotation[0]
            if consumer.messages > 0 and consumer.bytes > 0:
                break
            consumer.active = False
            rotation.popleft()
        else:
            return None

        # `FlowIndex` checks rate limits and the ends of stops against this time.
        self._now_ms = now_ms
        heap = group.heap
        total = group.free + group.spare + group.taken
        # How much a tenant may use and still get some of the last credit; -1: there is enough for
        # all.
        ceiling = total // HEADROOM
        if group.free + group.spare > ceiling:
            ceiling = -1
        # Destinations whose tenants must all leave the last credit to others. They are set aside,
        # so that the loop reaches those behind them, and are put back afterwards.
        restrained: list[tuple[float, int, Destination]] = []
        pick = None
        if group.probers:
            self._let_probe(group)

        while heap or self._let_probe(group):
            tag, _, destination = heap[0]
            breaker = destination.breaker
            if breaker == HALF_OPEN and group.probes_enough():
                # `_let_probe` brings it back from here. It has no timer, and so might never probe.
                group.probers[destination] = None
            elif breaker in PASSABLE and not (
                destination.limited and self._block_if_limited(destination)
            ):
                account = group.accounts[destination]
                start = account.start
                # Leases that outlast what they were charged for count already now.
                overdue = account.leased * now_ms - account.due_sum
                if overdue > 0:
                    start += overdue / destination.weight
                # Charging does not reorder the heap, so an outdated tag is corrected here.
                if tag < start:
                    self._order += 1
                    heapreplace(heap, (start, self._order, destination))
                    continue

                # A destination that has its weighted share gets no more while its leases hang.
                if (
                    account.taken * group.weights >= total * destination.weight
                    and len(group.accounts) > 1
                    and (self._hangs(account, group.usual_ms, len(heap) > 1, group))
                ):
                    # The destination leaves the heap below, and this timer brings it back.
                    self._sleep(destination, now_ms + NAP_MS)
                else:
                    tenant = self._pick_tenant(destination, group, ceiling, total)
                    if tenant is not None:
                        # Destinations that were idle start from here. If it stood still, a new one
                        # would shut out the others until it had caught up.
                        if tag > group.virtual:
                            group.virtual = tag
                        destination.ready -= 1
                        probe = breaker == HALF_OPEN or tenant.breaker == HALF_OPEN
                        pick = Pick(
                            _probe_of(tenant) if probe else tenant.ready.popleft(),
                            tenant,
                            consumer,
                            probe,
                            group,
                            account,
                        )
                        # `Granter` cuts the run to this length. Otherwise one token would let a
                        # whole run pass the rate limit.
                        if destination.bucket is not None:
                            pick.messages_max = destination.bucket.whole()
                        if tenant.bucket is not None:
                            pick.messages_max = min(pick.messages_max, tenant.bucket.whole())
                        break
                    if destination.heap:
                        restrained.append(heappop(heap))
                        continue
            # It can get no lease now. Whatever changes that will put it back.
            heappop(heap)
            group.queued.discard(destination)
            # Its claim may now return permits that other processes wait for.
            if destination.permits is not None:
                self._review_permits(destination)

        for heap_item in restrained:
            heappush(heap, heap_item)
        if pick is not None and consumer.expired is not None:
            self._prefer_another(pick, now_ms)
        return pick

    def _prefer_another(self, pick: Pick, now_ms: int) -> None:
        """Gives a pick to the next consumer with credit if its own has let that queue's lease
        expire, or may be suspended."""
        consumer, rotation = pick.consumer, pick.group.rotation
        if consumer.shuns(pick.queue, now_ms):
            for other in rotation:
                if not other.shuns(pick.queue, now_ms) and self.redirect(pick, other):
                    break
        if consumer.expired is not None:
            consumer.expired.discard(pick.queue)
            if not consumer.expired and now_ms >= consumer.silent_until:
                consumer.expired = None

    def catch_up(self, tenant: Tenant, now_ms: int) -> None:
        """Lets the time since a tenant's last lease count against its lead.

        While this process had no credit, the consumers have served the other tenants from other
        processes, which the tags here do not show. The tenant would wait for those leases twice.
        """
        destination = tenant.destination
        others = destination.weights - tenant.weight
        if others <= 0:
            return
        start = destination.virtual + max(0.0, tenant.paid_ms - now_ms) / others
        if start < tenant.start:
            tenant.start = start
            heap = destination.heap
            heap[:] = [(start if one is tenant else tag, at, one) for tag, at, one in heap]
            heapify(heap)

    def redirect(self, pick: Pick, consumer: Consumer) -> bool:
        """Gives a pick to another consumer of its group, if that has credit. Returns whether it
        did."""
        if consumer.group is not pick.group or consumer.messages <= 0 or consumer.bytes <= 0:
            return False
        pick.consumer = consumer
        # `charge` moves the first consumer to the end, so this one must be first.
        rotation = pick.group.rotation
        rotation.rotate(-rotation.index(consumer))
        return True

    def _pick_tenant(
        self, destination: Destination, group: ConsumerGroup, ceiling: int, total: int
    ) -> Tenant | None:
        """Returns the tenant of a destination that goes next. `total` is the group's credit,
        `ceiling` how much of it a tenant may use and still get some; -1: any part."""
        heap = destination.heap
        now = self._now_ms
        if destination.breaker == HALF_OPEN:
            # A probe by a tenant that fails anyway would keep the breaker tripped for all others.
            healthy = self._latest_healthy(destination)
            if healthy is not None:
                return healthy
        if ceiling >= 0 and not _keeps_headroom(destination, ceiling, now):
            ceiling = -1
        # The tenants above the ceiling, set aside as in `pick`. There are fewer than HEADROOM.
        restrained: list[tuple[float, int, Tenant]] | None = None
        chosen = None

        while heap:
            tag, _, tenant = heap[0]
            breaker = tenant.breaker
            if (
                tenant.ready
                and breaker in PASSABLE
                and not (tenant.limited and self._block_if_limited(tenant))
                and not (tenant.waits_until and self._block_if_waiting(tenant))
                and not (tenant.failing_until and self._block_if_crowded(tenant))
            ):
                # As in `pick`, overdue leases count, and an outdated tag is corrected.
                start = tenant.start
                overdue = tenant.leased * now - tenant.due_sum
                if overdue > 0:
                    start += overdue / tenant.weight
                if tag < start:
                    self._order += 1
                    heapreplace(heap, (start, self._order, tenant))
                    continue

                # A tenant that has its weighted share gets no more while its leases hang.
                if (
                    tenant.taken * destination.weights >= total * tenant.weight
                    and len(destination.tenants) > 1
                    and (self._hangs(tenant, destination.usual_ms, len(heap) > 1, group))
                ):
                    tenant.blocked = True
                    self._sleep(tenant, now + NAP_MS)
                elif 0 <= ceiling < tenant.taken:
                    if restrained is None:
                        restrained = []
                    restrained.append(heappop(heap))
                    continue
                elif not (
                    (tenant.is_best_effort() or (tenant.blocked and tenant in self.unfunded.flows))
                    and self._waits_for_funds(tenant)
                ):
                    # The lease is live work, or is paid for. (The second condition above finds a
                    # tenant that `defers` has blocked, and that was still in the heap.)
                    if tag > destination.virtual:
                        # Tenants that were idle start from here, or they would shut out the others.
                        destination.virtual = tag
                    chosen = tenant
                    break
            heappop(heap)
            tenant.queued = False
            # Its claim may now return permits that other processes wait for.
            if tenant.permits is not None:
                self._review_permits(tenant)

        if restrained is not None:
            for heap_item in restrained:
                heappush(heap, heap_item)
            # Nothing else may bring the destination back when the headroom is no longer kept.
            if chosen is None:
                self._sleep(destination, destination.light_ms + LIGHT_MS + 1)
        return chosen

    def _latest_healthy(self, destination: Destination) -> Tenant | None:
        """Returns the tenant that came last of those that have not failed and may have a lease, if
        other tenants have failed."""
        chosen = None
        latest = -1
        others_failed = False
        for _, order, tenant in destination.heap:
            if tenant.failures:
                others_failed = True
            elif (
                order > latest
                and tenant.ready
                and tenant.breaker == PASSING
                and not tenant.waits_until
                and not tenant.blocked
            ):
                chosen, latest = tenant, order
        if chosen is None or not others_failed:
            return None
        if chosen.limited and self._block_if_limited(chosen):
            # The check has blocked it, but it stays in the heap until it reaches the top.
            chosen.blocked = False
            return None
        return chosen

    def _block_if_crowded(self, tenant: Tenant) -> bool:
        """Blocks a failing tenant if the adaptive limit is reached, and returns whether it did.

        Probes pass: their breakers pace them, and a tenant that has recovered must not wait for all
        those that have not.
        """
        destination = tenant.destination
        if (
            tenant.breaker == HALF_OPEN
            or destination.failing_leased + 1 <= destination.congestion.limit
        ):
            destination.crowded.pop(tenant, None)
            return False
        destination.crowded[tenant] = None
        tenant.blocked = True
        self._sleep(tenant, self._now_ms + CROWDED_MS)
        return True

    def _hangs(
        self, flow: FlowAccount, usual_ms: float, others_wait: bool, group: ConsumerGroup
    ) -> bool:
        """Returns whether a flow that has its share must leave the free credit to others, because
        its leases hang or may hang."""
        hanging_ms = HANG_TIMES * max(USUAL_MS_MIN, usual_ms)
        free = group.free + group.spare
        # A new flow may turn out to hang. It is trusted only while a dispatcher is mostly idle. A
        # trusted flow passes unless its leases usually last longer than `hanging_ms`, or those that
        # are out are overdue by more than that on average.
        trusted = flow.proven or (group.spare > 0 and IDLE * group.taken < free + group.taken)
        if (
            trusted
            and flow.duration_ms <= hanging_ms
            and flow.leased * self._now_ms - flow.due_sum <= flow.leased * hanging_ms
        ):
            return False
        if others_wait:
            return True
        use = group.use(self._now_ms)
        # A flow uses more than its average now and then. If leases begin at random moments, hardly
        # ever by more than two deviations.
        return (
            use > USE_MIN
            and free <= use + 2 * sqrt(group.variance) + (free + group.taken) // HEADROOM
        )

    # What becomes of a pick

    def only_waited_for_its_turn(self, pick: Pick, due_ms: int, now_ms: int) -> bool:
        """Returns whether an old message is late only because dispatchers are overloaded.

        It is then no backlog. Otherwise newer messages would overtake it until the overload ends,
        and some tenants would bear all of the wait.
        """
        tenant = pick.tenant
        destination = tenant.destination
        return (
            pick.group.on_demand
            and not _was_interrupted(destination, now_ms)
            and due_ms >= max(destination.flowing_since_ms, now_ms - TURN_MS_MAX)
            and len(tenant.ready) <= FEW_QUEUES
            and not tenant.probes
        )

    def defers(self, pick: Pick) -> bool:
        """Treats a pick as best effort, since its queue is a backlog. Returns whether it
        has to wait; then the queue is taken back."""
        tenant = pick.tenant
        if pick.probe or not self._waits_for_funds(tenant):
            return False
        # `Granter` drops the pick, and the shard will not report the queue as ready again. Without
        # this, its messages would wait for the next leader.
        tenant.ready.appendleft(pick.queue)
        tenant.destination.ready += 1
        return True

    def another_of(self, pick: Pick) -> QueueName | None:
        """Takes a further queue of a pick's tenant for a bundle. Returns None if it has no more."""
        if not pick.tenant.ready:
            return None
        pick.tenant.destination.ready -= 1
        return pick.tenant.ready.popleft()

    def put_off(self, pick: Pick, queues: list[QueueName], until_ms: int) -> None:
        """Takes back the queues of a bundle that is not full. Their tenant has no turn before
        `until_ms`."""
        # Without the wait, `Bundler` would gather the same queues again with the next pick.
        pick.tenant.waits_until = until_ms
        # The shard will not report these queues as ready again, so nothing else brings them back.
        for queue in queues:
            self.add(queue)

    def end_wait(self, tenant: Tenant) -> None:
        """Lets a tenant have its turn before the time to which it was put off."""
        if tenant.waits_until != FOR_EVER:
            tenant.waits_until = 0
            self._unblock(tenant)

    def charge(self, pick: Pick, messages: int, size: int, now_ms: int) -> None:
        """Takes the consumer's credit, and charges tenant and destination, as the picked queue is
        being leased."""
        tenant = pick.tenant
        consumer = pick.consumer
        group = pick.group
        account = pick.account
        destination = tenant.destination
        if group.on_demand:
            credit, pick.bytes = 1, 0
        else:
            credit, pick.bytes = messages, size
        pick.credit = credit

        consumer.leased += 1
        consumer.offered = False
        if group.newcomer is tenant:
            group.newcomer = None
        consumer.messages -= credit
        consumer.bytes -= pick.bytes
        if len(group.consumers) > 1:
            group.rotation.rotate(-1)
        group.free -= credit
        group.taken += credit
        tenant.taken += credit
        account.taken += credit
        # A tenant with little credit and no backlog is whom the HEADROOM is kept for.
        if (
            not tenant.ready
            and tenant.taken <= (group.free + group.spare + group.taken) // HEADROOM
        ):
            destination.light = tenant
            destination.light_ms = now_ms

        # The expected duration is charged now, or a flow could take all credit before its first
        # lease ends. `settled` corrects it. The leader also reads `since_ms`, to bound extensions
        # of the lease, and to count all leases that were out together as one step of a breaker's
        # backoff.
        pick.since_ms = now_ms
        duration_ms = pick.duration_ms = tenant.duration_ms
        # This is an integer, because sums of floats would lose milliseconds.
        due = pick.due_ms = now_ms + int(duration_ms) + 1
        cost = duration_ms + messages * COST_PER_MESSAGE_MS + size * COST_PER_BYTE_MS
        # `FlowIndex` compares these counts with `leases_max` and the permits, and forgets no flow
        # that has a lease out.
        destination.leased += 1
        tenant.leased += 1
        tenant.due_sum += due
        tenant.start += cost / tenant.weight
        account.leased += 1
        account.due_sum += due
        account.start += cost / destination.weight
        if destination.bucket is not None:
            destination.bucket.take(messages)
        if tenant.bucket is not None:
            tenant.bucket.take(messages)
        # This is also the estimate that the tenant pays in advance for its next best-effort lease.
        tenant.price = prices.of_leases(messages, size)
        if tenant.prepaid:
            # It paid an estimate in advance, and now the real price is known.
            self.funds.balance += tenant.prepaid - tenant.next_price()
            # A tenant that stayed prepaid would never wait for funds again.
            tenant.prepaid = 0.0
        elif pick.probe:  # a probe does not make its tenant count as quiet
            self.funds.balance -= tenant.price
        elif not group.internal:
            # This also shows admission that the tenant has live work here, which may need
            # protection from floods.
            self.funds.spend(tenant.name, tenant.price)
        if tenant.failing_until and not pick.probe:
            pick.failing = True
            destination.failing_leased += 1
        if not pick.probe:
            if _was_interrupted(destination, now_ms):
                destination.flowing_since_ms = now_ms
            destination.leased_ms = now_ms
        if destination.dispatcher_is_busy and tenant.settings.has_url:
            limit_burst(tenant, now_ms)
        # Only a tenant that comes near the default concurrency needs a limit of its own.
        if (
            tenant.concurrency is None
            and 2 * tenant.leased >= CONCURRENCY
            and destination.tenancy.requests_auto
        ):
            tenant.concurrency = Concurrency(CONCURRENCY, TENANT_CONCURRENCY_MAX)
        if tenant.concurrency is not None:
            pick.concurrency_window = tenant.concurrency.began(tenant.leased, now_ms / 1000)

        # The breakers go to PROBING, which lets no second lease pass until this one has ended.
        if pick.probe:
            pick.probes_destination = destination.breaker == HALF_OPEN
            if pick.probes_destination:
                destination.breaker = after(destination.breaker, Trigger.PROBE_SENT)
                destination.prober = pick
                group.probes += 1
            if tenant.breaker == HALF_OPEN:
                tenant.breaker = after(tenant.breaker, Trigger.PROBE_SENT)
                tenant.prober = pick

    def refund(self, pick: Pick, messages: int) -> None:
        """Returns to the rate limits what a pick took for messages that were not sent."""
        for bucket in (pick.tenant.bucket, pick.tenant.destination.bucket):
            if bucket is not None:
                bucket.take(-messages)

    def expired(self, pick: Pick, now_ms: int) -> None:
        """Notes that a consumer has let a lease expire. Call `settled`, too."""
        consumer, group = pick.consumer, pick.group
        if consumer.expired is None or len(consumer.expired) >= EXPIRED_MAX:
            consumer.expired = set()
        consumer.expired.add(pick.queue)
        consumer.silent_until = now_ms + SILENT_MS
        # Another group should get the queue first. This one may be dissolved by now.
        if self.groups.get(group.patterns) is group:
            self.put_last(group)

    def settled(self, pick: Pick, now_ms: int, failed: bool | None = False) -> None:
        """Ends the lease of a charged pick, and corrects the estimate by what it really cost.
        `failed` says whether its destination throttled or failed; None: that is not known."""
        whole = pick.whole
        if whole is not None:
            # A bundle was charged once, so it ends with its last part. It has not failed if any
            # part succeeded.
            whole.parts -= 1
            if failed is not None and whole.failed is not False:
                whole.failed = failed
            if not whole.parts:
                self.settled(whole, now_ms, whole.failed)
            return

        tenant = pick.tenant
        group = pick.group
        account = pick.account
        credit = pick.credit
        destination = tenant.destination
        if failed is not None and not group.internal:
            self._learn(pick, now_ms, failed)
        elif pick.unsent and tenant.concurrency is not None:
            # The lease has made no request, so its duration says nothing about the receiver.
            tenant.concurrency.withdrawn(pick.concurrency_window)
        if pick.failing:
            destination.failing_leased -= 1
            self._wake_crowded(destination)

        due = pick.due_ms
        pick.consumer.leased -= 1
        destination.leased -= 1
        tenant.leased -= 1
        tenant.due_sum -= due
        tenant.taken -= credit
        account.leased -= 1
        account.due_sum -= due
        account.taken -= credit
        group.taken -= credit

        duration_ms = now_ms - pick.since_ms
        if duration_ms > DURATION_MS_MAX:
            duration_ms = DURATION_MS_MAX
        elif duration_ms < 0:
            # The clock was set back.
            duration_ms = 0
        # If a tag becomes lower than the one in the heap, that counts only after the flow's next
        # turn. But it is not lost: only a flow that returns from idleness starts at the virtual
        # time.
        correction = duration_ms - pick.duration_ms
        tenant.start += correction / tenant.weight
        account.start += correction / destination.weight
        lead = tenant.start - destination.virtual
        tenant.paid_ms = now_ms + lead * (destination.weights - tenant.weight)
        tenant.proven = account.proven = True
        tenant.duration_ms += DURATION_GAIN * (duration_ms - tenant.duration_ms)
        account.duration_ms += DURATION_GAIN * (duration_ms - account.duration_ms)

        # The tenant votes on what is usual in its destination, and the destination on what is usual
        # in its group.
        if now_ms - tenant.voted_ms >= VOTE_MS:
            tenant.voted_ms = now_ms
            usual = destination.usual_ms
            if duration_ms > usual:
                destination.usual_ms = usual * USUAL_UP
            elif usual > DURATION_MS_START:
                destination.usual_ms = usual / USUAL_DOWN
        usual = group.usual_ms
        if now_ms - account.voted_ms >= VOTE_MS:
            account.voted_ms = now_ms
            if duration_ms > usual:
                group.usual_ms = usual * USUAL_UP
            elif usual > USUAL_MS_MIN:
                group.usual_ms = usual / USUAL_DOWN

        # Only quick leases count for the credit that is kept free of hanging ones.
        if duration_ms < HANG_TIMES * usual:
            credit_ms = duration_ms * credit
            group.busy += credit_ms
            group.busy_squares += credit_ms * credit
        if now_ms - group.busy_ms >= USE_MS:
            group.use(now_ms)

        # A turn with a scarce permit ends only here. The review then returns the permit to the
        # lender, for the processes that wait.
        if tenant.permits is not None:
            tenant.permits.lease_ended(tenant.name, now_ms)
            self._review_permits(tenant)
        if destination.permits is not None:
            destination.permits.lease_ended(tenant.name, now_ms)
            self._review_permits(destination)
        # A flow at its limit of leases has no timer, so only this brings it back.
        if tenant.blocked:
            self._unblock(tenant)
        if destination.blocked:
            self._unblock(destination)
        if pick.probe:
            self._end_probe(pick)

    def _learn(self, pick: Pick, now_ms: int, failed: bool) -> None:
        """Adapts the limits of a tenant and of the failing tenants to how a lease ended."""
        tenant = pick.tenant
        destination = tenant.destination
        if pick.failing:
            # Only this moves the adaptive limit. Without it, failing tenants would have none.
            destination.congestion.settled(
                pick.since_ms, now_ms, destination.failing_leased, failed
            )
        if tenant.concurrency is not None:
            tenant.concurrency.ended(
                pick.concurrency_window,
                (now_ms - pick.since_ms) / 1000,
                PRESSURE if failed else None,
                now_ms / 1000,
            )
            # The new concurrency takes effect only through `slots`.
            tenant.update_slots()

        tenant.last_failed = failed
        if failed:
            # The count is capped, so that a tenant recovers soon after a long outage.
            tenant.failures = min(2 * FAILING, tenant.failures + FAILURE)
            # Tenants with URLs of their own share no receiver, so they get no common limit.
            if tenant.failures >= FAILING and not destination.tenancy.traits & URLS:
                destination.congestion.forget_if_idle(now_ms)
                tenant.failing_until = now_ms + FAILING_MS
            return
        if tenant.failures:
            tenant.failures -= 1
        if now_ms >= tenant.failing_until:
            if tenant.failing_until:
                tenant.failing_until = 0
                destination.crowded.pop(tenant, None)
            # Only diagnosis and metrics depend on this: they stop showing the adaptive limit as
            # that of the whole destination.
            destination.healthy_ms = now_ms

    def _wake_crowded(self, destination: Destination) -> None:
        """Brings back as many of the tenants that wait for the adaptive limit as it has room
        for."""
        crowded = destination.crowded
        room = destination.congestion.limit - destination.failing_leased
        while crowded and room >= 1:
            tenant = next(iter(crowded))
            del crowded[tenant]
            self._unblock(tenant)
            # A tenant that has nothing to lease any more takes none of the room.
            if tenant.queued:
                room -= 1

    def _end_probe(self, pick: Pick) -> None:
        """Lets the next probe follow, unless the breaker is tripped or was reset since.

        A breaker only goes back to HALF_OPEN here, and `Breakers` resets or trips it. After a probe
        that was released or has expired, it would otherwise stay PROBING and let nothing pass.
        """
        tenant, group = pick.tenant, pick.group
        destination = tenant.destination
        if pick.probes_destination:
            group.probes -= 1
            self._let_probe(group)
        if destination.prober is pick:
            destination.prober = None
            destination.breaker = after(destination.breaker, Trigger.PROBE_ENDED)
        if tenant.prober is pick:
            tenant.prober = None
            tenant.breaker = after(tenant.breaker, Trigger.PROBE_ENDED)
        self._wake_tenant(tenant)


def _keeps_headroom(destination: Destination, ceiling: int, now_ms: int) -> bool:
    """Returns whether the last credit is kept for a light tenant.

    Without a recent one, it would only be wasted. If that tenant has become heavy and wants more,
    it would get every slot that comes free, while the other heavy tenants hold back.
    """
    light = destination.light
    if light is None or now_ms - destination.light_ms > LIGHT_MS:
        return False
    return light.taken <= ceiling or not light.ready


def _was_interrupted(destination: Destination, now_ms: int) -> bool:
    pause_ms = BUSY_PAUSE_MS if destination.dispatcher_is_busy else PAUSE_MS
    return now_ms - destination.leased_ms > pause_ms


def _probe_of(tenant: Tenant) -> QueueName:
    """Takes the queue to probe with. That is usually the newest, as the oldest may be what keeps
    failing."""
    tenant.probes += 1
    return tenant.ready.pop() if tenant.probes % OLDEST_EVERY else tenant.ready.popleft()
