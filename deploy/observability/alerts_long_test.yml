# Tests for `promtool test rules` that cover long periods. They would be slow with the evaluation
# interval of alerts_test.yml.
rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: one zone falls behind, the lag of another is unknown, and a third has a short peak
    interval: 1m
    input_series:
      - {series: 'mailraft_zone_lag_seconds{zone="a", instance="n1"}', values: "0 0.5 45 0.5 0"}
      - {series: 'mailraft_zone_lag_seconds{zone="b", instance="n1"}', values: "0 0.5 45 105 165"}
      - {series: 'mailraft_zone_lag_seconds{zone="c", instance="n1"}', values: "0 0 Inf Inf Inf"}
    alert_rule_test:
      - eval_time: 2m
        alertname: MailraftZoneBehind
        exp_alerts: []
      - eval_time: 3m
        alertname: MailraftZoneBehind
        exp_alerts:
          - exp_labels: {zone: b, severity: warning}
            exp_annotations: {summary: "zone b may lack the writes of more than 30 seconds"}
          - exp_labels: {zone: c, severity: warning}
            exp_annotations: {summary: "zone c may lack the writes of more than 30 seconds"}

  - name: one split is stuck, and another finishes
    interval: 1m
    input_series:
      - {series: 'mailraft_shard_splitting{shard="1", instance="n1"}', values: "1x125"}
      - {series: 'mailraft_shard_splitting{shard="1", instance="n2"}', values: "1x10"}
      - {series: 'mailraft_shard_splitting{shard="2", instance="n1"}', values: "1x100 0x25"}
    alert_rule_test:
      - eval_time: 100m
        alertname: MailraftSplitStalled
        exp_alerts: []
      - eval_time: 121m
        alertname: MailraftSplitStalled
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the split of shard 1 has not finished after 2 hours"}

  - name: the backup service turns to another node and stops, and that node restarts
    interval: 1m
    input_series:
      - {series: 'mailraft_backup_log_read_timestamp_seconds{instance="n1"}', values: "0 60x50"}
      - {series: 'mailraft_backup_log_read_timestamp_seconds{instance="n2"}', values: "0+60x10 0x40"}
    alert_rule_test:
      - eval_time: 39m
        alertname: MailraftBackupBehind
        exp_alerts: []
      - eval_time: 45m
        alertname: MailraftBackupBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "the backup service has not read the Raft logs for 35m 0s"}

  - name: the backups of one of two shards have every problem
    interval: 1m
    input_series:
      - {series: 'mailraft_backup_lag_seconds{instance="n1",shard="1"}', values: "600x10"}
      - {series: 'mailraft_backup_lag_seconds{instance="n1",shard="2"}', values: "0x10"}
      - {series: 'mailraft_backup_gaps{instance="n1",shard="1"}', values: "0 1x9"}
      - {series: 'mailraft_backup_gaps{instance="n1",shard="2"}', values: "0x10"}
      - {series: 'mailraft_backup_damaged{instance="n1",shard="1"}', values: "1x10"}
      - {series: 'mailraft_backup_damaged{instance="n1",shard="2"}', values: "0x10"}
      - {series: 'mailraft_backup_failing{instance="n1",shard="1"}', values: "1x10"}
      - {series: 'mailraft_backup_failing{instance="n1",shard="2"}', values: "0x10"}
      - {series: 'mailraft_backup_prune_blocked{instance="n1",shard="1"}', values: "1x10"}
      - {series: 'mailraft_backup_prune_blocked{instance="n1",shard="2"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 9m
        alertname: MailraftBackupShardBehind
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the archive of shard 1 is 10m 0s behind"}
      - eval_time: 9m
        alertname: MailraftBackupGap
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the archive of shard 1 has a gap"}
      - eval_time: 9m
        alertname: MailraftBackupDamaged
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "backup files of shard 1 are missing or damaged"}
      - eval_time: 9m
        alertname: MailraftBackupFailing
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the base backup of shard 1 fails"}
      - eval_time: 9m
        alertname: MailraftBackupPruneBlocked
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the backups of shard 1 cannot be pruned"}

  - name: a cluster has no backup service
    interval: 1m
    input_series:
      - {series: 'mailraft_backup_log_read_timestamp_seconds{instance="n1"}', values: "0x35"}
    alert_rule_test:
      - eval_time: 35m
        alertname: MailraftBackupBehind
        exp_alerts: []
