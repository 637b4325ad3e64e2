# Prometheus alert rules. docs/alerts.md explains each alert and its remedy. The `for`
# durations assume a scrape interval of 5 to 15 seconds.
groups:
  - name: mailraft
    rules:
      - alert: MailraftProcessDown
        expr: up{job="mailraft", process!~"gateway|web"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"

      - alert: MailraftShardWithoutLeader
        expr: max by (shard) (mailraft_shard_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "shard {{ $labels.shard }} has no leader and cannot accept writes"

      - alert: MailraftLeaderFlapping
        expr: max by (shard) (increase(mailraft_leader_changes_total[5m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "the leader of shard {{ $labels.shard }} changed {{ $value | humanize }} times in 5 minutes"

      - alert: MailraftFollowerBehind
        expr: max by (shard, node) (mailraft_shard_follower_lag_entries) > 200
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "node {{ $labels.node }} is {{ $value }} log entries behind on shard {{ $labels.shard }}"

      - alert: MailraftZoneBehind
        expr: max by (zone) (mailraft_zone_lag_seconds) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "zone {{ $labels.zone }} may lack the writes of more than 30 seconds"

      - alert: MailraftLinkDown
        expr: max by (node) (mailraft_peer_link_up == bool 0) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "node {{ $labels.node }} does not acknowledge the heartbeats of a peer"

      - alert: MailraftReplicaNotVoting
        expr: mailraft_replicas_not_voting > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} cannot vote"

      - alert: MailraftApplyBehind
        expr: max by (shard, instance) (mailraft_shard_lag_entries) > 200
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed entries of shard {{ $labels.shard }} to apply"

      - alert: MailraftFlushSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(mailraft_flush_seconds_bucket[1m]))) > 0.1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "a flush on {{ $labels.instance }} takes {{ $value | humanizeDuration }} (p99)"

      - alert: MailraftWritesHeld
        expr: mailraft_disk_write_stopped > 0 or mailraft_disk_write_limit_bytes_per_second > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "RocksDB on {{ $labels.instance }} is stalling writes until compaction catches up"

      - alert: MailraftDiskFilling
        expr: mailraft_disk_free_bytes / mailraft_disk_total_bytes < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of its disk is free"

      - alert: MailraftWaitingForSpace
        expr: max(mailraft_shards_waiting_for_space) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "copies of {{ $value }} shards wait for disk space"

      - alert: MailraftNoSpareSpace
        expr: max(mailraft_shards_without_spare_space) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "after the loss of a node, {{ $value }} replicas would not fit on the other disks"

      - alert: MailraftWitnessLogGrowing
        expr: sum by (instance) (min_over_time(mailraft_shard_witness_retained_entries[5m])) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the witness {{ $labels.instance }} keeps {{ $value }} log entries for a full replica that is behind"

      - alert: MailraftReplicaDiverged
        expr: mailraft_shard_diverged_replicas > 0
        labels: {severity: critical}
        annotations:
          summary: "replicas of shard {{ $labels.shard }} have diverged"

      - alert: MailraftReplicaStopped
        expr: mailraft_shard_stopped > 0
        labels: {severity: critical}
        annotations:
          summary: "the replica of shard {{ $labels.shard }} on {{ $labels.instance }} has stopped after an error"

      - alert: MailraftMailLost
        expr: max by (shard) (mailraft_shard_lost_bodies) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no node has an intact copy of {{ $value }} message bodies of shard {{ $labels.shard }}"

      - alert: MailraftReplicaIrreparable
        expr: max by (instance, shard) (mailraft_shard_damaged{state="irreparable"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "the replica of shard {{ $labels.shard }} on {{ $labels.instance }} is damaged, and no other replica can repair it"

      - alert: MailraftRepairStalled
        expr: max by (instance, shard) (mailraft_shard_damaged{state=~"unreadable|fetching_bodies|waiting"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the damaged replica of shard {{ $labels.shard }} on {{ $labels.instance }} has not been repaired"

      - alert: MailraftClockOff
        expr: abs(mailraft_clock_skew_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from its peers by {{ $value | humanizeDuration }}"

      - alert: MailraftClockBlocksWrites
        expr: mailraft_clock_conflict_seconds > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the time of a shard or client differs from {{ $labels.instance }} by {{ $value | humanizeDuration }}"

      - alert: MailraftLoopHeld
        expr: mailraft_loop_lag_seconds > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}"

      - alert: MailraftMemoryShort
        expr: >-
          sum without (kind) (rate(mailraft_memory_rejections_total[5m])) > 0
          or process_resident_memory_bytes / (mailraft_memory_budget_bytes > 0) > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is at the limit of its memory budget"

      - alert: MailraftQueueLong
        expr: max by (shard, instance) (mailraft_shard_commands_waiting) > 4096
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} commands of shard {{ $labels.shard }} are queued; requests are rejected above 8192"

      - alert: MailraftCallsFail
        expr: |
          sum by (instance, method) (rate(mailraft_rpc_errors_total{code=~"UNAVAILABLE|DEADLINE_EXCEEDED|INTERNAL|UNKNOWN|DATA_LOSS|RESOURCE_EXHAUSTED"}[2m]))
            / sum by (instance, method) (rate(mailraft_rpc_seconds_count[2m])) > 0.05
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }} on {{ $labels.instance }}: {{ $value | humanizePercentage }} of calls fail"

      - alert: MailraftCallsSlow
        expr: histogram_quantile(0.99, sum by (method, le) (rate(mailraft_rpc_seconds_bucket{method="MessageService/DeliverMessages"}[2m]))) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a delivery takes {{ $value | humanizeDuration }} (p99)"

      - alert: MailraftSnapshotsFail
        expr: increase(mailraft_snapshots_failed_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} snapshots sent by {{ $labels.instance }} failed in 10 minutes"

      - alert: MailraftSnapshotLogGrowing
        expr: mailraft_shard_log_bytes > 4 * 2^30 and mailraft_shard_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the log of shard {{ $labels.shard }} has grown to {{ $value | humanize1024 }}B; at 8GiB, a replica needs another snapshot"

      - alert: MailraftDiskNeedsRepairs
        expr: sum by (instance) (increase(mailraft_disk_repairs_total[7d])) >= 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the data disk of {{ $labels.instance }} has needed ten or more repairs within a week"

      - alert: MailraftScrubBehind
        expr: mailraft_scrub_overdue_seconds > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the daily scrub of {{ $labels.instance }} is overdue by {{ $value | humanizeDuration }}"

      - alert: MailraftBackgroundTaskFailing
        expr: mailraft_background_failing == 1 and increase(mailraft_background_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the background task '{{ $labels.task }}' of {{ $labels.instance }} keeps failing"

      - alert: MailraftRequestIdsNearLimit
        expr: max by (shard) (mailraft_shard_request_ids) > 35e6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "shard {{ $labels.shard }} counts {{ $value | humanize }} request ids; writes are rejected at 50M"

      - alert: MailraftSplitStalled
        expr: max by (shard) (mailraft_shard_splitting) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "the split of shard {{ $labels.shard }} has not finished after 2 hours"

      # A restart resets a node's gauge to 0, which must not clear the alert at once.
      - alert: MailraftBackupBehind
        expr: time() - max(max_over_time(mailraft_backup_log_read_timestamp_seconds[1d]) > 0) > 1800
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the backup service has not read the Raft logs for {{ $value | humanizeDuration }}"

      - alert: MailraftBackupShardBehind
        expr: min by (shard) (mailraft_backup_lag_seconds) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the archive of shard {{ $labels.shard }} is {{ $value | humanizeDuration }} behind"

      - alert: MailraftBackupGap
        expr: max by (shard) (mailraft_backup_gap_open > 0 or delta(mailraft_backup_gaps[1h]) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the archive of shard {{ $labels.shard }} has a gap"

      - alert: MailraftBackupDamaged
        expr: max by (shard) (mailraft_backup_damaged) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "backup files of shard {{ $labels.shard }} are missing or damaged"

      - alert: MailraftBackupFailing
        expr: max by (shard) (mailraft_backup_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the base backup of shard {{ $labels.shard }} fails"

      - alert: MailraftBackupPruneBlocked
        expr: max by (shard) (mailraft_backup_prune_blocked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backups of shard {{ $labels.shard }} cannot be pruned"

  - name: mailraft-certificates
    rules:
      - alert: MailraftCertificateExpiring
        expr: |
          mailraft_certificate_expiry_timestamp_seconds{kind="process"} - time() < 30 * 86400
            or mailraft_certificate_expiry_timestamp_seconds{kind="authority"} - time() < 180 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.kind }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"

      # ACME clients renew a certificate when a third of its lifetime is left, which may be two days.
      - alert: MailraftMailCertificateExpiring
        expr: |
          mailraft_gateway_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            unless mailraft_gateway_certificate_expiry_timestamp_seconds - time() > mailraft_gateway_certificate_warning_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"

      - alert: MailraftCertificateExpiryImminent
        expr: |
          min by (instance) (
            mailraft_certificate_expiry_timestamp_seconds or (
              mailraft_gateway_certificate_expiry_timestamp_seconds
                unless mailraft_gateway_certificate_expiry_timestamp_seconds - time() > mailraft_gateway_certificate_warning_seconds / 2
            )
          ) - time() < 3 * 86400
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a certificate of {{ $labels.instance }} has expired or expires within 3 days"

  - name: mailraft-cold-storage
    rules:
      - alert: MailraftColdStorageUnavailable
        expr: mailraft_cold_access_failed > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read from cold storage"

      - alert: MailraftColdStorageStalled
        expr: mailraft_cold_stalled_shards > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the work on cold storage has stalled in {{ $value }} shards that {{ $labels.instance }} leads"

      - alert: MailraftColdStorageShared
        expr: mailraft_cold_shared_shards > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "another cluster with the same ID uses the packs of {{ $value }} shards that {{ $labels.instance }} leads"

      - alert: MailraftColdPackDamaged
        expr: |
          sum by (instance) (increase(mailraft_cold_reads_total{outcome=~"missing|damaged"}[1h])) > 0
          or sum by (instance) (increase(mailraft_cold_pack_events_total{event=~"missing|damaged"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a missing or damaged pack in cold storage"

  - name: mailraft-gateways
    rules:
      - alert: MailraftGatewayDown
        expr: up{job="mailraft", process="gateway"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the gateway {{ $labels.instance }} is unreachable"

      - alert: MailraftGatewayNotReady
        expr: mailraft_ready{process="gateway"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the gateway {{ $labels.instance }} gets no response from the storage nodes"

      # The minimum count keeps one full mailbox on a quiet server from firing the alert.
      - alert: MailraftDeliveriesDeferred
        expr: |
          sum by (instance) (increase(mailraft_gateway_lmtp_recipients_total{outcome="deferred"}[15m]))
            / sum by (instance) (increase(mailraft_gateway_lmtp_recipients_total[15m])) > 0.1
          and sum by (instance) (increase(mailraft_gateway_lmtp_recipients_total{outcome="deferred"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} defers {{ $value | humanizePercentage }} of its deliveries"

      - alert: MailraftLoginBackendDown
        expr: |
          sum by (instance, backend) (rate(mailraft_gateway_login_backend_requests_total{outcome="unavailable"}[5m]))
            / sum by (instance, backend) (rate(mailraft_gateway_login_backend_requests_total[5m])) > 0.25
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the login back end {{ $labels.backend }} fails {{ $value | humanizePercentage }} of the requests of {{ $labels.instance }}"

      - alert: MailraftConnectionLimitReached
        expr: sum by (instance, door) (increase(mailraft_gateway_connections_refused_total[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $labels.door }} connections because it has reached its limit"

      - alert: MailraftRelayAccessFailing
        expr: sum by (instance) (increase(mailraft_gateway_queue_access_failures_total[15m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} defers mail because TLS with its SMTP relay or the login fails, or the relay blocks its account"

      - alert: MailraftOutgoingMailFailing
        expr: |
          sum by (instance) (increase(mailraft_gateway_queue_attempts_total{kind=~"submit|smtp", outcome="failed"}[30m])) >= 10
          and sum by (instance) (increase(mailraft_gateway_queue_attempts_total{kind=~"submit|smtp", outcome="failed"}[30m]))
            / sum by (instance) (increase(mailraft_gateway_queue_attempts_total{kind=~"submit|smtp", outcome=~"failed|done"}[30m])) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "most outgoing mail of {{ $labels.instance }} fails permanently"

      - alert: MailraftGatewayQueueBacklog
        expr: |
          sum by (instance, kind) (increase(mailraft_gateway_queue_delay_seconds_count[30m]))
            - sum by (instance, kind) (increase(mailraft_gateway_queue_delay_seconds_bucket{le="600.0"}[30m])) > 0.5
          or max by (instance, kind) (mailraft_gateway_queue_poll_failed) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "entries of the {{ $labels.kind }} queue wait for more than 10 minutes on {{ $labels.instance }}"

  - name: mailraft-web
    rules:
      - alert: MailraftWebDown
        expr: up{job="mailraft", process="web"} == 0 or mailraft_ready{process="web"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the web process {{ $labels.instance }} is unreachable or not ready"
