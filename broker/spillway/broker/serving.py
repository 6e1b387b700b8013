"""Builds the gRPC services of a process from its `Node`, for `app` and for tests.

Each handler gets only the parts that it uses, so this is the one place that knows them all. With
`peer`, a service is for the port of other nodes, and passes no call on to a third node.
"""

from __future__ import annotations

from spillway.broker.runtime.jobs.failing_tenants import FailingTenants
from spillway.broker.runtime.jobs.incident_watch import IncidentWatch
from spillway.broker.runtime.jobs.notifier import Notifier
from spillway.broker.runtime.jobs.skipped_copies import SkippedCopies
from spillway.broker.runtime.jobs.tenant_watch import TenantWatch
from spillway.broker.runtime.node import Node
from spillway.broker.services.admin.breakers import BreakerHandlers
from spillway.broker.services.admin.cluster import ClusterService, TopologyView
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.broker.services.admin.convert.sealing import Sealer
from spillway.broker.services.admin.counts import DeliveryCounts
from spillway.broker.services.admin.dead_letters import DeadLetterHandlers
from spillway.broker.services.admin.destination_list import DestinationList
from spillway.broker.services.admin.destination_stats import DestinationStatsHandler
from spillway.broker.services.admin.destinations import DestinationHandlers
from spillway.broker.services.admin.dry_run import DryRun
from spillway.broker.services.admin.messages import MessageHandlers
from spillway.broker.services.admin.queues import QueueListHandler
from spillway.broker.services.admin.replay import ReplayHandler
from spillway.broker.services.admin.routes import RouteHandlers
from spillway.broker.services.admin.service import AdminService
from spillway.broker.services.admin.stuck_queues import StuckQueueHandlers
from spillway.broker.services.admin.subscription_changes import SubscriptionChanges
from spillway.broker.services.admin.tenant_changes import TenantChanges
from spillway.broker.services.admin.tenant_deletion import TenantDeletion
from spillway.broker.services.admin.tenant_store import TenantStore
from spillway.broker.services.admin.tenant_writer import TenantWriter
from spillway.broker.services.admin.tenants import TenantHandlers
from spillway.broker.services.admin.tokens import TokenHandlers
from spillway.broker.services.admin.top_tenants import TopTenants
from spillway.broker.services.admin.warnings.backlog_changes import BacklogChanges
from spillway.broker.services.admin.warnings.examination import Examiner
from spillway.broker.services.admin.warnings.setting_warnings import SettingWarnings
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.diagnosis.dead_letter_summary import DeadLetterSummary
from spillway.broker.services.diagnosis.deliveries import Deliveries
from spillway.broker.services.diagnosis.event_names import EventNames
from spillway.broker.services.diagnosis.explain import Explainer
from spillway.broker.services.diagnosis.explain_text import Causes
from spillway.broker.services.diagnosis.find import ReceiptSearch
from spillway.broker.services.diagnosis.history import Histories
from spillway.broker.services.diagnosis.progress import DeliveryProgress
from spillway.broker.services.diagnosis.search import MessageIdSearch
from spillway.broker.services.diagnosis.tenant_names import TenantNames
from spillway.broker.services.diagnosis.tenant_overview import TenantOverview
from spillway.broker.services.diagnosis.user_search import UserSearch
from spillway.broker.services.hub.archives import ArchiveHandlers
from spillway.broker.services.hub.attempts import AttemptHandlers
from spillway.broker.services.hub.code_exchanges import CodeExchanges
from spillway.broker.services.hub.credential_states import CredentialStateHandler
from spillway.broker.services.hub.endpoint_life import EndpointCalls, EndpointLife
from spillway.broker.services.hub.erasure import ErasureHandlers
from spillway.broker.services.hub.live_events import LiveEvents
from spillway.broker.services.hub.mapping_previews import MappingPreviews
from spillway.broker.services.hub.missed_targets import MissedTargets
from spillway.broker.services.hub.missed_warehouses import MissedWarehouses
from spillway.broker.services.hub.oauth_flow import OAuthFlow, TenantCalls
from spillway.broker.services.hub.plans import PlanHandlers
from spillway.broker.services.hub.portal_links import PortalLinks
from spillway.broker.services.hub.send_test_event import SendTestEventHandler
from spillway.broker.services.hub.signing_secrets import SigningSecrets
from spillway.broker.services.hub.source_limits import SourceLimits
from spillway.broker.services.hub.source_lists import SourceLists
from spillway.broker.services.hub.source_rules import SourceRules
from spillway.broker.services.hub.source_suppressions import SourceSuppressions
from spillway.broker.services.hub.sources import SourceHandlers
from spillway.broker.services.hub.syncs import SyncHandlers
from spillway.broker.services.hub.usage import UsageHandler
from spillway.broker.services.hub.violations import Violations
from spillway.broker.services.hub.warehouse_tables import TablesHandlers
from spillway.broker.services.hub.watermark import WatermarkHandler
from spillway.broker.services.hub.write_keys import WriteKeyHandlers
from spillway.broker.services.peer.filter_trials import FilterTrials
from spillway.broker.services.peer.incidents import IncidentService
from spillway.broker.services.peer.member import MemberService
from spillway.broker.services.peer.tenant_settings import SettingsService
from spillway.broker.services.rpc.hidden_users import HiddenUsers
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.traffic.acks import Acks
from spillway.broker.services.traffic.consumers import ConsumerRegistry
from spillway.broker.services.traffic.produce import Intake
from spillway.broker.services.traffic.receive import SharedConsumers
from spillway.broker.services.traffic.send import Sender
from spillway.broker.services.traffic.simple import SimpleService
from spillway.broker.services.traffic.streams import QueueService, StreamCount


def intake_of(node: Node, peer: bool = False) -> Intake:
    """Returns the part that takes in Produce requests."""
    return Intake(
        node.context,
        node.shards,
        node.reroute,
        MetaLeader(node.meta, node.leaders, node.links, peer),
        node.storage_quotas,
        node.disk_share,
        node.disk,
        node.load,
        node.settings,
    )


def queue_service(node: Node, peer: bool = False, audit: Audit | None = None) -> QueueService:
    """Returns QueueService. With `peer`, it also takes in the records that were waiting to be
    forwarded when this process became their shard's leader."""
    intake = intake_of(node, peer)
    if peer:
        # This has no default. `Reroute` needs it to apply routes and storage quotas to such
        # records, and would raise AttributeError at a change of leader.
        node.reroute.take_in = intake.ingest
    context = node.context
    consumers = ConsumerRegistry(
        context, node.shards, node.granter, node.on_demand, node.network, peer
    )
    # `node.load` has one count of streams, for the status and metrics. The peers' service must not
    # overwrite that of clients.
    streams_open = StreamCount(context.config.streams_max, None if peer else node.load)
    return QueueService(
        intake,
        Acks(context, node.shards, node.reroute, peer),
        consumers,
        streams_open,
        context,
        node.load,
        audit or Audit(),
        node.granter.commit_pause,
        node.settings.revisions_to_tell,
    )


def simple_service(node: Node, queue: QueueService, audit: Audit | None = None) -> SimpleService:
    """Returns SimpleService, which is for clients only."""
    context = node.context
    shared_consumers = SharedConsumers(
        queue.registry, queue.streams_open, node.reroute.release, node.members
    )
    return SimpleService(
        context,
        node.leaders,
        Sender(intake_of(node), context.config.shards),
        shared_consumers,
        Acks(context, node.shards, node.reroute, peer=False),
        node.load,
        audit or Audit(),
    )


def explain_of(node: Node, peer: bool = False) -> Explainer:
    """Returns the part that explains why messages do not move."""
    meta_leader, shards = _leaders(node, peer)
    progress = DeliveryProgress(node.shards, node.scheduler, node.breakers, node.context.now_ms)
    causes = Causes(
        node.meta,
        node.shards,
        node.scheduler,
        node.breakers,
        progress,
        node.context.config.shards,
        node.context.admission,
    )
    hidden_users = HiddenUsers(node.meta, shards, node.settings)
    return Explainer(
        meta_leader,
        shards,
        causes,
        progress,
        node.members,
        node.status,
        node.context.now_ms,
        AttemptHandlers(meta_leader, shards, hidden_users, node.context.now_ms).ListAttempts,
    )


def admin_service(node: Node, peer: bool = False) -> AdminService:
    """Returns AdminService."""
    meta_leader, shards = _leaders(node, peer)
    scheduler = node.scheduler
    breakers = node.breakers
    now_ms = node.context.now_ms
    stats = DestinationStatsHandler(meta_leader, shards, scheduler, breakers, now_ms)
    destination_list = DestinationList(node.meta, shards, stats, scheduler, breakers, now_ms)
    explain = explain_of(node, peer)

    store = TenantStore(node.context, meta_leader, shards, node.settings)
    tenants = TenantHandlers(meta_leader, shards)
    sealer = _sealer_of(node, dry_run=False)

    trials = FilterTrials(node.context, shards, node.links)
    hidden_users = HiddenUsers(node.meta, shards, node.settings)
    deliveries = Deliveries(node.context, meta_leader, shards, hidden_users)
    counts = DeliveryCounts(meta_leader, shards, now_ms)
    names = EventNames(node.context, node.meta, shards, deliveries)
    warnings = SettingWarnings(
        node.meta,
        shards,
        trials,
        names,
        lambda: Examiner(
            node.meta.directory, trials, names, counts, deliveries, now_ms, shards.spare_time
        ),
        now_ms,
        node.context.sent_names.shapes,
    )
    source_lists = SourceLists(meta_leader, shards, store)
    source_rules = SourceRules(source_lists, tenants)
    writer = TenantWriter(
        meta_leader, shards, store, tenants, sealer, node.mapping_checks, source_rules
    )
    backlogs = BacklogChanges(node.meta, trials)
    subscriptions = SubscriptionChanges(meta_leader, shards, store, tenants, writer, backlogs)
    changes = TenantChanges(meta_leader, shards, store, writer, subscriptions, backlogs, warnings)

    dead_letters = DeadLetterHandlers(node.context, meta_leader, shards, node.storage_quotas)
    messages = MessageHandlers(meta_leader, shards)
    attempts = AttemptHandlers(meta_leader, shards, hidden_users, now_ms)
    exchanges = CodeExchanges(meta_leader, node.context.authorization_codes)
    oauth = OAuthFlow(
        meta_leader,
        TenantCalls(tenants.stored, changes.PatchTenants, attempts.ListAttempts),
        exchanges,
        lambda: node.members.cluster_id,
        now_ms,
    )

    syncs = SyncHandlers(meta_leader, shards)
    tables = TablesHandlers(meta_leader, shards)
    warehouses = MissedWarehouses(node.context, node.meta, node.settings, syncs.last_syncs)
    missed = MissedTargets(node.context, node.meta, node.settings, warehouses)
    suppressions = SourceSuppressions(node.context, node.erasure_steps)
    erasures = ErasureHandlers(
        node.context,
        meta_leader,
        shards,
        node.erasure_steps,
        node.erasure_feed,
        tables,
        source_lists,
        suppressions,
    )
    search = MessageIdSearch(
        node.context, meta_leader, shards, explain, missed, node.settings, erasures.GetErasures
    )
    overview = TenantOverview(node.meta, shards, explain, breakers, hidden_users, now_ms)
    plans = PlanHandlers(node.context, meta_leader, shards, store, node.settings, node.plan_checks)
    usage = UsageHandler(meta_leader, shards, node.context)
    source_limits = SourceLimits(
        node.meta,
        shards,
        node.settings,
        changes.PatchTenants,
        overview.DescribeTenant,
        erasures.GetErasures,
        usage.GetUsage,
        plans,
        now_ms,
    )
    routes = RouteHandlers(
        meta_leader, tenants.exist, tenants.ListTenants, node.mover, node.context.spare_time
    )
    return AdminService(
        shards,
        SigningSecrets(meta_leader, shards, store, sealer, now_ms),
        DestinationHandlers(
            meta_leader,
            sealer,
            node.context.config.payload_bytes_max,
            destination_list.report,
            tenants.exist,
            node.erasure_steps,
            node.mapping_checks,
            node.context.spare_time,
            warnings,
            now_ms,
        ),
        TenantDeletion(meta_leader, shards, store, tenants, trials, messages.PurgeMessages),
        erasures,
        ArchiveHandlers(node.context, meta_leader),
        SourceHandlers(
            meta_leader, source_lists, source_limits, suppressions, erasures.revoke_access
        ),
        stats,
        destination_list,
        explain,
        ReceiptSearch(node.context, meta_leader, shards, explain, node.move_steps, node.settings),
        messages,
        QueueListHandler(meta_leader, shards),
        StuckQueueHandlers(meta_leader, shards, breakers, now_ms),
        dead_letters,
        TopTenants(meta_leader, shards),
        WatermarkHandler(meta_leader, shards, now_ms),
        counts,
        usage,
        BreakerHandlers(meta_leader, shards, breakers, now_ms),
        routes,
        LiveEvents(node.context, node.meta, shards, node.settings),
        WriteKeyHandlers(meta_leader, now_ms),
        TokenHandlers(meta_leader, now_ms, node.context.spare_time),
        PortalLinks(meta_leader, now_ms),
        tenants,
        changes,
        EndpointLife(
            meta_leader,
            store,
            tenants,
            writer,
            EndpointCalls(
                changes.PatchTenants, messages.PurgeMessages, dead_letters.PurgeDeadLetters
            ),
        ),
        oauth,
        exchanges,
        attempts,
        Violations(node.context, node.meta, shards, names),
        CredentialStateHandler(meta_leader, shards),
        plans,
        MappingPreviews(meta_leader, node.settings, exchanges),
        syncs,
        tables,
        Histories(
            node.context, meta_leader, node.shards, node.history_upkeep, node.members, node.links
        ),
        ReplayHandler(
            node.context, meta_leader, shards, node.disk, node.storage_quotas, node.settings
        ),
        search,
        UserSearch(search, warehouses.loaded),
        overview,
        DeadLetterSummary(meta_leader, shards),
        deliveries,
        names,
        warnings,
        TenantNames(node.context, meta_leader, shards),
        SendTestEventHandler(
            meta_leader,
            Sender(intake_of(node), node.context.config.shards),
            node.settings,
            tenants.GetTenant,
            now_ms,
        ),
        DryRun(
            meta_leader,
            _sealer_of(node, dry_run=True),
            node.context.config.payload_bytes_max,
            node.mapping_checks,
            warnings,
            routes,
            now_ms,
        ),
    )


def cluster_service(node: Node, peer: bool = False) -> ClusterService:
    """Returns ClusterService."""
    view = TopologyView(node.members, node.topology, node.placement, node.leaders, node.status)
    return ClusterService(
        MetaLeader(node.meta, node.leaders, node.links, peer),
        view,
        node.placement,
        node.joining,
        node.status,
        node.leaders,
        node.links,
        node.backups,
        node.demotions,
    )


def settings_service(node: Node) -> SettingsService:
    """Returns SettingsService, which is for other nodes only."""
    return SettingsService(
        node.settings.settings_leases,
        node.meta,
        FilterTrials(node.context, _leaders(node, peer=True)[1], node.links),
    )


def incident_service(node: Node) -> IncidentService:
    """Returns IncidentService, which is for other nodes only."""
    context = node.context
    meta_leader, shards = _leaders(node, peer=False)
    failing = FailingTenants(context, node.shards, node.breakers, node.settings)
    notifier = Notifier(context, node.meta, intake_of(node).ingest, explain_of(node).for_event)
    store = TenantStore(context, meta_leader, shards, node.settings)
    return IncidentService(
        failing,
        IncidentWatch(context, node.meta, node.shards, node.links, failing, notifier),
        TenantWatch(
            context,
            node.meta,
            node.shards,
            node.scheduler,
            node.links,
            failing,
            notifier,
            store,
            DeliveryCounts(meta_leader, shards, context.now_ms).delivered_after,
        ),
        SkippedCopies(context, node.shards, notifier),
    )


def member_service(node: Node) -> MemberService:
    """Returns MemberService, which is for other nodes only."""
    return MemberService(node.meta, node.members, node.joining, node.leaders, node.links)


def _leaders(node: Node, peer: bool) -> tuple[MetaLeader, ShardLeaders]:
    return (
        MetaLeader(node.meta, node.leaders, node.links, peer),
        ShardLeaders(node.context, node.shards, node.leaders, node.links, peer),
    )


def _sealer_of(node: Node, *, dry_run: bool) -> Sealer:
    config = node.context.config
    roles = AwsRoles(lambda: node.meta.directory, config.aws_principal, dry_run=dry_run)
    return Sealer(config.seal_public_key, roles)
