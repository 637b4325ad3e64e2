# Prometheus alert rules. docs/observability.md explains each alert and its remedy. The `for`
# durations assume a scrape interval of 5 to 15 seconds.
groups:
  - name: mailraft
    rules:
      - alert: MailraftProcessDown
        expr: up{job="mailraft"} == 0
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

      - alert: MailraftClockOff
        expr: abs(mailraft_clock_skew_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from its peers by {{ $value | humanizeDuration }}"

      - alert: MailraftLoopHeld
        expr: mailraft_loop_lag_seconds > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}"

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
