# Alerts for Prometheus. Each links to the entry of docs/operate/runbook.md that says what to do.
#
# Without the chart, the rules expect that all programs are scraped by jobs with `spillway` in their names. The chart replaces
# `job=~".*spillway.*"` by the release's namespace and pods, and `docs/operate/runbook.md` by the value metrics.prometheusRule.runbookUrl.
#
# `promtool check rules` checks this file; tests/helm/rules.yaml and tests/helm/test_alerts.py test it. Another test compares the
# metrics named here with those of a running node.
groups:
  - name: spillway-cluster
    rules:
      - alert: SpillwayNodeDown
        expr: >-
          up{job=~".*spillway.*"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'A node, dispatcher, bridge, archiver, loader, ingest process or web server cannot be scraped: {{ $labels.instance }}'
          description: 'The process is down or hangs, or Prometheus cannot reach it over the network.'
          runbook_url: docs/operate/runbook.md#node-down
      - alert: SpillwayGone
        expr: >-
          absent(spillway_node_info{job=~".*spillway.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Prometheus sees no nodes at all{{ with $labels.namespace }} in namespace {{ . }}{{ end }}'
          description: 'All nodes are down, or none is scraped. If none is scraped, no other alert can fire.'
          runbook_url: docs/operate/runbook.md#node-down
      - alert: SpillwayShardsWithoutLeader
        expr: >-
          max by (namespace, job) (spillway_raft_leaderless_groups) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} shards have no leader'
          description: 'A majority of their replicas is down or cut off, so their queues neither accept nor deliver messages.'
          runbook_url: docs/operate/runbook.md#no-quorum
      - alert: SpillwayPeersMissing
        expr: >-
          spillway_raft_peers_connected < spillway_cluster_members - 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is connected to only {{ $value }} other nodes'
          description: 'Other nodes are down, or the network between the nodes is broken.'
          runbook_url: docs/operate/runbook.md#node-down
      - alert: SpillwayNodeDemoted
        expr: >-
          max by (namespace, job, instance) (spillway_node_demoted) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is demoted, and no longer leads shards'
          description: 'The node is slow or cannot reach another node, or an operator demoted it. `spillway cluster status` says which.'
          runbook_url: docs/operate/runbook.md#node-demoted
      - alert: SpillwayProcessDown
        expr: >-
          spillway_processes - on (namespace, job, instance) count by (namespace, job, instance) (spillway_streams_limit) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} processes of {{ $labels.instance }} do not respond'
          description: 'The node restarts them, but they keep failing. Its log says why.'
          runbook_url: docs/operate/runbook.md#node-down
      - alert: SpillwayLeadersChange
        expr: >-
          increase(spillway_raft_leader_changes_total[15m]) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} saw {{ $value | humanize }} leader changes in 15 minutes'
          description: 'Nodes keep restarting, or are too slow to send heartbeats. Check their event loop lag and fsync latency.'
          runbook_url: docs/operate/runbook.md#leader-flaps
      - alert: SpillwayReplicaBehind
        expr: >-
          max by (namespace, job, instance) (spillway_raft_applied_lag_entries) > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is {{ $value }} entries behind'
          description: 'New log entries arrive faster than the node applies them.'
          runbook_url: docs/operate/runbook.md#raft-lag
      - alert: SpillwayRestarts
        expr: >-
          changes(process_start_time_seconds{job=~".*spillway.*"}[1h]) > 3
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} restarted {{ $value }} times in an hour'
          description: 'Its log says why it exited. Exit code 70 means an internal failure, 3 a problem with its data directory.'
          runbook_url: docs/operate/runbook.md#node-does-not-start
  - name: spillway-node
    rules:
      - alert: SpillwayDiskFull
        expr: >-
          spillway_disk_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} refuses messages: its disk is nearly full'
          description: 'Free space is below disk_free_bytes_min. Consumers can still lease and acknowledge messages.'
          runbook_url: docs/operate/runbook.md#disk-low
      - alert: SpillwayDiskFills
        expr: >-
          predict_linear(spillway_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full within four hours'
          description: 'This is extrapolated from the last hour.'
          runbook_url: docs/operate/runbook.md#disk-low
      - alert: SpillwayFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(spillway_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'p99 fsync latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}'
          description: 'Every acknowledgement waits for an fsync. The disk is slow, or another program keeps it busy.'
          runbook_url: docs/operate/runbook.md#fsync-slow
      - alert: SpillwayCommitSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(spillway_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'p99 commit latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}'
          description: 'A majority of the replicas is slow, because of their disks, CPUs or network.'
          runbook_url: docs/operate/runbook.md#slow-produce
      - alert: SpillwayEventLoopLags
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(spillway_event_loop_lag_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}'
          description: 'The node needs more CPU time than it gets. Latency rises, and the node may stop leading its shards.'
          runbook_url: docs/operate/runbook.md#loop-lag
      - alert: SpillwayIngressSaturated
        expr: >-
          spillway_ingress_bytes / spillway_ingress_limit_bytes > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} applies backpressure to producers'
          description: 'Messages arrive faster than the node commits them, and ingress_bytes_max is nearly reached.'
          runbook_url: docs/operate/runbook.md#slow-produce
      - alert: SpillwayStreamsNearLimit
        expr: >-
          spillway_streams / spillway_streams_limit > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has nearly reached its limit of client streams'
          description: 'At streams_max, the node refuses new clients.'
          runbook_url: docs/operate/runbook.md#clients-refused
      - alert: SpillwayCertificateEnds
        expr: >-
          min by (namespace, job, instance, port) (spillway_certificate_end_timestamp_seconds) - time() < 7 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The certificate of {{ $labels.instance }} for {{ $labels.port }} expires in {{ $value | humanizeDuration }}'
          description: 'TLS handshakes will then fail. Replace the files; the node reloads them without a restart.'
          runbook_url: docs/operate/runbook.md#certificate-expiry
      - alert: SpillwayFilesNearLimit
        expr: >-
          process_open_fds{job=~".*spillway.*"} / process_max_fds{job=~".*spillway.*"} > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has nearly reached its limit of open files'
          description: 'At the limit, the process refuses new connections.'
          runbook_url: docs/operate/runbook.md#clients-refused
  # An outage of the bridge stops all destinations of the catalog at once. SpillwayBridgeDown reports that, so the rules that it would set
  # off for each destination end with `unless` and that alert's condition.
  - name: spillway-destinations
    rules:
      # A destination that has spillway_load_syncs_total is a warehouse. The syncs of all its tenants become ready at once, by default up to
      # an hour apart, so they may wait that long.
      - alert: SpillwayMessagesWait
        expr: >-
          max by (namespace, job, destination) (spillway_oldest_message_seconds{state="ready"}) > 300 unless (max by (namespace, job, destination) (spillway_oldest_message_seconds{state="ready"}) <= 3600 and on (namespace, destination) spillway_load_syncs_total) unless on (namespace, destination) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: a message has been ready for {{ $value | humanizeDuration }}'
          description: 'Consumers are missing or too slow, or a limit holds them back.'
          runbook_url: docs/operate/runbook.md#oldest-message-age
      - alert: SpillwayNoConsumers
        expr: >-
          sum by (namespace, job, destination) (spillway_messages{state="waiting"}) > 0 and max by (namespace, job, destination) (spillway_consumers) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: messages are queued, but there is no consumer'
          description: 'No consumer is subscribed on any node.'
          runbook_url: docs/operate/runbook.md#consumer-gets-nothing
      - alert: SpillwayBacklogGrows
        expr: >-
          sum by (namespace, job, destination) (spillway_messages{state=~"waiting|parked"}) > 10000 and sum by (namespace, job, destination) (rate(spillway_messages_enqueued_total[15m])) > 1.1 * sum by (namespace, job, destination) (rate(spillway_messages_acked_total[15m])) unless on (namespace, destination) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: {{ $value | humanize }} messages are queued, and the backlog is growing'
          description: 'For half an hour, more messages have arrived than were acknowledged.'
          runbook_url: docs/operate/runbook.md#backlog-grows
      # A healthy warehouse acknowledges nothing between its hourly syncs, so it is judged over two hours.
      - alert: SpillwayDestinationParked
        expr: >-
          (max by (namespace, job, destination) (spillway_parked) == 1 or (max by (namespace, job, destination) (spillway_parked_tenants) > 0 unless sum by (namespace, job, destination) (rate(spillway_messages_acked_total[15m])) > 0 unless (sum by (namespace, job, destination) (rate(spillway_messages_acked_total[2h])) > 0 and on (namespace, destination) spillway_load_syncs_total))) unless on (namespace, destination) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'A circuit breaker or a pause has stopped {{ $labels.destination }} for 15 minutes'
          description: 'Nothing is being delivered. A circuit breaker has tripped for the destination or its tenants because the receiver is down or throttling, or an operator paused deliveries.'
          runbook_url: docs/operate/runbook.md#destination-parked
      # A counter appears with its first dead letter, and increase() does not count that one. So a new counter counts as growth if its node was
      # already scraped 15 minutes ago, or has just started. Otherwise Prometheus itself is new, and the dead letters may be old.
      - alert: SpillwayDeadLetters
        expr: >-
          sum by (namespace, job, destination) ((spillway_messages_dead_lettered_total unless spillway_messages_dead_lettered_total offset 15m and on (namespace, job, instance) (spillway_node_info offset 15m or process_start_time_seconds > time() - 900)) or increase(spillway_messages_dead_lettered_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: {{ $value | humanize }} new dead letters in 15 minutes'
          description: 'These messages could not be delivered. You can list and redrive them.'
          runbook_url: docs/operate/runbook.md#dead-letters-grow
      - alert: SpillwayDeadLettersEvicted
        expr: >-
          sum by (namespace, job, destination) ((spillway_dead_letters_evicted_total unless spillway_dead_letters_evicted_total offset 15m and on (namespace, job, instance) (spillway_node_info offset 15m or process_start_time_seconds > time() - 900)) or increase(spillway_dead_letters_evicted_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: {{ $value | humanize }} dead letters were deleted in 15 minutes'
          description: 'The quota of dead letters is full, so new ones displace the oldest. Those can no longer be redriven.'
          runbook_url: docs/operate/runbook.md#dead-letters-evicted
      - alert: SpillwayDeliveriesFail
        expr: >-
          sum by (namespace, job, destination) (rate(spillway_messages_retried_total[10m])) / sum by (namespace, job, destination) (rate(spillway_messages_leased_total[10m])) > 0.3 unless on (namespace, destination) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: {{ $value | humanizePercentage }} of deliveries fail'
          description: 'The receiver or the consumer''s handler returns errors.'
          runbook_url: docs/operate/runbook.md#deliveries-fail
      - alert: SpillwayLeasesExpire
        expr: >-
          sum by (namespace, job, destination) (increase(spillway_lease_expirations_total[15m])) > 10
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: {{ $value | humanize }} leases expired in 15 minutes'
          description: 'Consumers died or hang, or their work takes longer than a lease.'
          runbook_url: docs/operate/runbook.md#lease-expiries
      - alert: SpillwayStaleSettlements
        expr: >-
          sum by (namespace, job) (rate(spillway_stale_settlements_total[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }} settlements per second arrive too late'
          description: 'Consumers work on messages after their leases have expired, so these messages are handled twice.'
          runbook_url: docs/operate/runbook.md#lease-expiries
      - alert: SpillwayProduceRefused
        expr: >-
          sum by (namespace, job, code) (rate(spillway_produce_refused_total[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }} messages per second are refused: {{ $labels.code }}'
          description: 'Producers get errors, and these messages are not stored.'
          runbook_url: docs/operate/runbook.md#produce-refused
      - alert: SpillwayCopiesSkipped
        expr: >-
          sum by (namespace, job, destination) ((spillway_messages_overflowed_total unless spillway_messages_overflowed_total offset 15m and on (namespace, job, instance) (spillway_node_info offset 15m or process_start_time_seconds > time() - 900)) or increase(spillway_messages_overflowed_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Routes skip copies for {{ $labels.destination }}'
          description: 'A storage quota is full or a filter fails. Producers get no error, and the destination never gets these messages.'
          runbook_url: docs/operate/runbook.md#copies-skipped
      # Warehouses are exempt, because the number of syncs says nothing about the service that a tenant gets.
      - alert: SpillwayUnfair
        expr: >-
          min by (namespace, job, destination) (spillway_fairness_index) < 0.5 unless on (namespace, destination) spillway_load_syncs_total
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: fairness index {{ $value }}'
          description: 'Tenants with a backlog get unequal service. If they have their own limits or weights, that is intended.'
          runbook_url: docs/operate/runbook.md#a-tenant-starves
  - name: spillway-dispatcher
    rules:
      - alert: SpillwayDispatcherLost
        expr: >-
          spillway_dispatcher_broker_reachable == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot reach the cluster'
          description: 'This dispatcher delivers nothing.'
          runbook_url: docs/operate/runbook.md#dispatcher-delivers-nothing
      - alert: SpillwayTargetUnusable
        expr: >-
          max by (namespace, job) (spillway_dispatcher_destinations_unusable) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} destinations have a URL or a secret that cannot be used'
          description: 'The dispatcher''s log and its `GET /status` name them.'
          runbook_url: docs/operate/runbook.md#dispatcher-delivers-nothing
      - alert: SpillwayReceiverSlow
        expr: >-
          histogram_quantile(0.95, sum by (namespace, job, destination, le) (rate(spillway_dispatcher_http_seconds_bucket[10m]))) > 5 unless on (namespace, destination) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: p95 latency is {{ $value | humanizeDuration }}'
          description: 'The receiver is slow. With a fixed concurrency_max, throughput falls.'
          runbook_url: docs/operate/runbook.md#backlog-grows
  - name: spillway-bridge
    rules:
      # A dispatcher that has had no request since the outage still reports it, so the nodes must confirm it. The second half is for
      # an outage during which there is nothing to deliver.
      - alert: SpillwayBridgeDown
        expr: >-
          max by (namespace) (spillway_dispatcher_relay_down == 1 and on (namespace, destination) spillway_parked == 1) or (max by (namespace) (max_over_time(spillway_bridge_info[1d])) unless max by (namespace) (spillway_bridge_info))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'The bridge is down, or dispatchers cannot deliver through it'
          description: 'Events for the destinations of the catalog, or for another relay, wait on the nodes. They use no attempts, and trip no circuit breaker of a tenant.'
          runbook_url: docs/operate/runbook.md#bridge-down
      # `for` is longer than the window, so the refusals during a rotation of the token do not fire.
      - alert: SpillwayBridgeRefuses
        expr: >-
          sum by (namespace, reason) (rate(spillway_bridge_refused_batches_total{reason=~"token|unknown_destination|internal"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The bridge keeps refusing batches: {{ $labels.reason }}'
          description: 'Dispatchers have another token (token), the bridge is older than the catalog (unknown_destination), or it or its proxy fails (internal).'
          runbook_url: docs/operate/runbook.md#bridge-refuses-batches
      - alert: SpillwayBridgeReplacesWorkers
        expr: >-
          sum by (namespace, reason) (increase(spillway_bridge_worker_restarts_total[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: 'The bridge has replaced {{ $value | humanize }} {{ $labels.reason }} workers in 30 minutes'
          description: 'A destination''s code hangs or runs out of memory on some events. Other events of those workers may be sent twice.'
          runbook_url: docs/operate/runbook.md#bridge-workers-fail
      # One incident isolates a tenant for 10 minutes, so only repeated ones fire.
      - alert: SpillwayBridgeIsolatesTenants
        expr: >-
          max by (namespace) (spillway_bridge_isolated_tenants) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The bridge has isolated {{ $value }} tenants, because their events block its workers'
          description: 'Their deliveries are slow or fail, while other tenants are protected. The bridge''s log names the tenants and destinations.'
          runbook_url: docs/operate/runbook.md#bridge-workers-fail
  # An archiver holds its leases for a minute or more, so no rule may count leased messages, or take their age, as a backlog.
  - name: spillway-archive
    rules:
      # An archiver that has had nothing to write since its failure still reports it, though another may have caught up.
      - alert: SpillwayArchiveStoreFails
        expr: >-
          max by (namespace, destination) (spillway_archive_store_failing) == 1 and (max by (namespace, destination) (spillway_parked) == 1 or sum by (namespace, destination) (increase(spillway_archive_write_failures_total[5m])) > 0)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.destination }}: the archive store has been failing for 10 minutes'
          description: 'The object store is slow, full or unreachable, or rejects the credentials. Events wait on the disks of the nodes.'
          runbook_url: docs/operate/runbook.md#archive-store-fails
      - alert: SpillwayArchiveBehind
        expr: >-
          max by (namespace, destination) (spillway_oldest_message_seconds{state="ready"}) > 900 and on (namespace, destination) spillway_archive_store_failing == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: the archive is {{ $value | humanizeDuration }} behind'
          description: 'Events arrive faster than the archivers write them. Recent events are missing from warehouses, and replays have to wait.'
          runbook_url: docs/operate/runbook.md#archive-is-behind
      - alert: SpillwayNoArchiver
        expr: >-
          max by (namespace, destination) (max_over_time(spillway_archive_broker_reachable[1d])) unless max by (namespace, destination) (spillway_archive_broker_reachable) == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.destination }}: no archiver is running, or none can reach the cluster'
          description: 'An archiver was running within the last day. Events wait on the disks of the nodes.'
          runbook_url: docs/operate/runbook.md#archive-is-behind
      # Over two days, because an archiver that restarts forgets the time.
      - alert: SpillwayErasuresNotCopied
        expr: >-
          time() - max by (namespace, destination) (max_over_time(spillway_archive_erasures_copied_timestamp_seconds[2d])) > 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: erasures have not been copied to the archive in the last day'
          description: 'The events of erased users stay in the archive, and their erasures do not finish.'
          runbook_url: docs/operate/runbook.md#erasures-not-copied
      # Archivers try again after an hour, so one passing failure does not fire.
      - alert: SpillwayScrubFails
        expr: >-
          max by (namespace, destination) (spillway_archive_scrub_failing) == 1
        for: 90m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: scrubs of the archive fail'
          description: 'Erased users or expired events remain in the archive.'
          runbook_url: docs/operate/runbook.md#scrubs-fail
  # A loader syncs as soon as it starts, often before its first scrape. So the counters of a new process count in full.
  - name: spillway-load
    rules:
      # The window spans the default interval of an hour. `for` is longer, so a failure that the next sync repairs does not fire.
      - alert: SpillwayLoadErrors
        expr: >-
          sum by (namespace, destination) ((spillway_load_syncs_total{outcome="error"} and on (namespace, job, instance) process_start_time_seconds > time() - 3900) or increase(spillway_load_syncs_total{outcome="error"}[65m])) > 0
        for: 75m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.destination }}: syncs keep failing because of the archive, the cluster or the loader'
          description: 'Warehouses fall behind, and their tenants cannot fix it. The loader''s log says why.'
          runbook_url: docs/operate/runbook.md#warehouse-syncs-fail
      - alert: SpillwayLoadGap
        expr: >-
          sum by (namespace, destination) ((spillway_load_gaps_total and on (namespace, job, instance) process_start_time_seconds > time() - 3600) or increase(spillway_load_gaps_total[1h])) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.destination }}: part of the archive expired before it was loaded'
          description: 'A warehouse may lack events. The loader''s log names the tenant and the time range.'
          runbook_url: docs/operate/runbook.md#warehouse-has-a-gap
      # Loaders produce the sync messages themselves, so without one there is no backlog that SpillwayNoConsumers could see.
      - alert: SpillwayNoLoader
        expr: >-
          max by (namespace, job) (max_over_time(spillway_load_broker_reachable[1d])) unless max by (namespace, job) (spillway_load_broker_reachable) == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: no loader is running, or none can reach the cluster'
          description: 'A loader was running within the last day. Warehouses get neither new events nor erasures.'
          runbook_url: docs/operate/runbook.md#warehouses-are-behind
  - name: spillway-ingest
    rules:
      - alert: SpillwayIngestNotReading
        expr: >-
          spillway_ingest_ready == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not importing records from Kafka'
          description: 'Its /readyz says why. Records wait in Kafka until its retention deletes them.'
          runbook_url: docs/operate/runbook.md#ingest-does-not-read
      - alert: SpillwayNoIngest
        expr: >-
          max by (namespace, job) (max_over_time(spillway_ingest_ready[1d])) unless max by (namespace, job) (spillway_ingest_ready)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: spillway ingest is not running'
          description: 'An ingest process was running within the last day. Records wait in Kafka until its retention deletes them.'
          runbook_url: docs/operate/runbook.md#ingest-does-not-read
      # A process mostly finds the loss as it starts, before its first scrape. Then the counter is never seen to increase.
      - alert: SpillwayIngestLostRecords
        expr: >-
          sum by (namespace, job) ((spillway_ingest_lost_records_total and on (namespace, job, instance) process_start_time_seconds > time() - 3600) or increase(spillway_ingest_lost_records_total[1h])) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: Kafka has deleted up to {{ $value | humanize }} records before they were read'
          description: 'The consumer group fell further behind than the topic''s retention. The log names the partitions and offsets.'
          runbook_url: docs/operate/runbook.md#kafka-records-lost
  - name: spillway-web
    rules:
      - alert: SpillwayWebLost
        expr: >-
          spillway_web_broker_reachable == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot reach the cluster'
          description: 'This instance of spillway web responds to every call with 503.'
          runbook_url: docs/operate/runbook.md#http-calls-fail
      - alert: SpillwayWebErrors
        expr: >-
          sum by (namespace, job) (rate(spillway_web_requests_total{status=~"5.."}[5m])) / sum by (namespace, job) (rate(spillway_web_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of HTTP calls fail'
          description: 'Callers of spillway web get 5xx responses. Some senders, such as GitHub, do not retry a webhook.'
          runbook_url: docs/operate/runbook.md#http-calls-fail
      - alert: SpillwayWebSlow
        expr: >-
          histogram_quantile(0.95, sum by (namespace, job, route, le) (rate(spillway_web_request_seconds_bucket{route!~"/v1/(.*receive|admin.*)"}[10m]))) > 2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.route }}: p95 latency is {{ $value | humanizeDuration }}'
          description: 'Webhook senders time out after 3 to 10 seconds.'
          runbook_url: docs/operate/runbook.md#http-calls-fail
      # Above a half, because a sender that waits for the Basic challenge gets a 401 before each webhook.
      - alert: SpillwayHookRefuses
        expr: >-
          sum by (namespace, job, hook) (increase(spillway_web_webhooks_total{result!="accepted"}[30m])) / sum by (namespace, job, hook) (increase(spillway_web_webhooks_total[30m])) > 0.6
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.hook }}: {{ $value | humanizePercentage }} of webhooks are not stored'
          description: 'The secret differs from the sender''s, a storage quota is full, or somebody else posts to the hook.'
          runbook_url: docs/operate/runbook.md#hook-refuses-webhooks
