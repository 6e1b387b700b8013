"""Caches what has to be checked for the records of each destination or route.

Pricing, routing and sorting need this for every record, and deriving it from the directory each
time would be slow. Most destinations need no check at all: they are ordered, and have no size limit
and no storage quota. They share the rule `PLAIN`.
"""

from __future__ import annotations

from typing import NamedTuple

from spillway.broker.core.outbox import CopyTo
from spillway.broker.core.policy import UNBOUNDED, Policy
from spillway.broker.core.queue_names import (
    INTERNAL_DESTINATION,
    DestinationName,
    Subject,
    TargetName,
    decode_target,
    destination_of_target,
    encode_destination,
)
from spillway.broker.core.tenant_settings import CONSENT, STORAGE_QUOTAS
from spillway.broker.runtime.limits.disk_share import DiskShare
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.route_table import (
    RouteTable,
    dedup_ms_of,
    filtered_sources,
)
from spillway.broker.services.traffic.consent import as_tool, consent_subjects
from spillway.contract.opt_outs import Tool, tool_of


class RecordRule:
    """Says what to check for records of a destination with special rules, or of a route's
    source."""

    __slots__ = ("bytes_max", "policy", "route_table")

    def __init__(self, policy: Policy, route_table: RouteTable | None = None) -> None:
        self.policy = policy
        # In a policy, 0 means no limit.
        self.bytes_max = policy.message_bytes_max or 1 << 62
        self.route_table = route_table


# These two are compared by identity. PLAIN stores every record as it is, and UNKNOWN says that the
# name does not exist.
PLAIN = RecordRule(Policy())
UNKNOWN = RecordRule(Policy())


class TargetRule(NamedTuple):
    """Says what to check for the copies that a route makes for one target."""

    policy: Policy
    # No storage quota or limit could refuse a copy.
    takes_all: bool
    # It is unordered and has no HTTP target, as an archive is. Its copies then name their route.
    needs_route: bool


class RecordRules:
    """Remembers rules by name, until a destination or route changes."""

    def __init__(self, context: Context, meta: MetaRuntime, disk_share: DiskShare) -> None:
        self._context = context
        self._meta = meta
        self._disk_share = disk_share
        # Only names that exist are cached, so clients cannot fill this with invented ones.
        self.known: dict[str, RecordRule] = {}
        # The known destinations that have the rule PLAIN and no consent categories. `Intake` reads
        # a ProduceRequest with `fast_parse` only if all its records go to these, and then consults
        # no rule.
        self.plain: set[DestinationName] = set()
        # Sources whose messages go through filters or subscriptions.
        self.filtered: set[str] = set()
        self._targets: dict[TargetName, TargetRule] = {}
        self._tools: dict[TargetName, Tool] = {}
        # The state for which the cache was filled; see `refresh`.
        self.revision = (-1, 0)
        self._routes_revision = -1

    def refresh(self) -> None:
        """Empties the cache if the directory has changed, or the limits that `DiskShare` puts on
        backlogs to keep the disk from filling.

        Call it before each request and after each wait, or records are judged by outdated policies
        and routes.
        """
        revision = (self._meta.revision, self._disk_share.changes)
        if self.revision != revision:
            self.known.clear()
            # A name that stayed here would stay on the fast path, and escape new limits and consent
            # categories, or take records after its deletion.
            self.plain.clear()
            self._targets.clear()
            self._tools.clear()
            self.revision = revision
            directory = self._meta.directory
            if self._routes_revision != directory.routes_revision:
                self._routes_revision = directory.routes_revision
                # `Intake` runs `route_targets` for these sources. If one with subscriptions were
                # missing, `by_shard` would refuse its records as UNAVAILABLE.
                self.filtered = filtered_sources(directory)

    def of(self, name: str) -> RecordRule:
        """Returns the rule of a destination, or of a route's source."""
        if (rule := self.known.get(name)) is not None:
            return rule
        directory = self._meta.directory
        if (destination := self._meta.get(name)) is not None:
            rule = (
                PLAIN
                if self._takes_all(encode_destination(name), destination.policy)
                else RecordRule(destination.policy)
            )
        elif name in directory.routes:
            rule = RecordRule(
                Policy(dedup_ms=dedup_ms_of(directory, name)),
                RouteTable(directory, name, self._meta.index_of_revision()),
            )
        else:
            return UNKNOWN
        self.known[name] = rule
        # The fast path does not read an event's consent, so a destination with consent categories
        # must stay off it.
        if (
            rule is PLAIN
            and not self.tool(TargetName(name)).categories
            and not self._meta.tenancy(encode_destination(name)).traits & CONSENT
        ):
            # Only speed depends on this: other names take `Intake`'s general path.
            self.plain.add(encode_destination(name))
        return rule

    def of_target(self, target: TargetName) -> TargetRule:
        """Returns the policy of a route's target, and whether it stores every copy."""
        if (known := self._targets.get(target)) is None:
            name = destination_of_target(target)
            policy = self._context.policy(name)
            known = self._targets[target] = TargetRule(
                policy,
                self._takes_all(name, policy),
                not policy.ordered and not self.is_http(name.decode()),
            )
        return known

    def tool(self, target: TargetName) -> Tool:
        """Returns the names and consent categories by which an event can opt out of a target."""
        if (tool := self._tools.get(target)) is None:
            name, _ = decode_target(target)
            if (destination := self._meta.get(name)) is None:
                return tool_of(name, (), (), "", http=False)
            tool = self._tools[target] = as_tool(destination)
        return tool

    def consent_subjects(self, target: TargetName, tenant: str) -> list[Subject]:
        """Returns the subjects whose settings may replace a target's consent categories for a
        tenant.

        The first that has categories wins, and an additional endpoint comes before its owner.
        """
        name, suffix = decode_target(target)
        if (destination := self._meta.get(name)) is None or not destination.traits & CONSENT:
            return []
        return consent_subjects(destination, tenant + suffix)

    def of_route_ids(self) -> list[tuple[CopyTo, Policy]]:
        """Returns one more target to charge for a routed record with a dedup id.

        Those ids are stored under the internal destination. The list is empty unless `DiskShare`
        limits that.
        """
        return (
            [
                (
                    CopyTo(TargetName(INTERNAL_DESTINATION.decode()), skip_over_budget=False),
                    PLAIN.policy,
                )
            ]
            if INTERNAL_DESTINATION in self._disk_share.sizes
            else []
        )

    def is_http(self, name: str) -> bool:
        """Returns whether a destination has an HTTP target."""
        return (destination := self._meta.get(name)) is not None and destination.http is not None

    def _takes_all(self, name: DestinationName, policy: Policy) -> bool:
        """Returns whether a destination is ordered, and neither its policy, nor the disk, nor any
        tenant's settings limit what it stores.

        If so, `by_shard` checks no storage quota for its records and copies.
        """
        return (
            _is_plain(policy)
            and name not in self._disk_share.sizes
            and not self._meta.tenancy(name).traits & STORAGE_QUOTAS
        )


def _is_plain(policy: Policy) -> bool:
    """Returns whether a policy by itself allows the rule PLAIN; `_takes_all` checks the rest.

    An unordered destination needs a rule because `by_shard` must mark each of its messages for a
    queue of its own.
    """
    return (
        policy.ordered
        and not policy.message_bytes_max
        and policy.retention == UNBOUNDED
        and policy.tenant_retention == UNBOUNDED
        and not any(tenant.retention for tenant in policy.tenants.values())
    )
