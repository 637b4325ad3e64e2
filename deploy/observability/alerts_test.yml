# Tests for `promtool test rules`. Each series must fire its own alert and no other.
rule_files:
  - alerts.yml

evaluation_interval: 5s

tests:
  - name: a node is down and its followers lag
    interval: 5s
    input_series:
      - {series: 'up{job="mailraft", instance="n3"}', values: "1 1 0x40"}
      - {series: 'mailraft_shard_follower_lag_entries{shard="1", node="3", instance="n1"}', values: "0 0 50+50x40"}
    alert_rule_test:
      - eval_time: 2m
        alertname: MailraftProcessDown
        exp_alerts:
          - exp_labels: {job: mailraft, instance: n3, severity: warning}
            exp_annotations: {summary: "n3 is unreachable"}
      - eval_time: 2m
        alertname: MailraftFollowerBehind
        exp_alerts:
          - exp_labels: {shard: "1", node: "3", severity: warning}
            exp_annotations: {summary: "node 3 is 1150 log entries behind on shard 1"}
      - eval_time: 2m
        alertname: MailraftShardWithoutLeader
        exp_alerts: []

  - name: a shard lost its leader, another did not
    interval: 5s
    input_series:
      - {series: 'mailraft_shard_leader{shard="1", instance="n1"}', values: "1 0x20"}
      - {series: 'mailraft_shard_leader{shard="1", instance="n2"}', values: "0x21"}
      - {series: 'mailraft_shard_leader{shard="2", instance="n1"}', values: "0x21"}
      - {series: 'mailraft_shard_leader{shard="2", instance="n2"}', values: "1x21"}
    alert_rule_test:
      - eval_time: 1m
        alertname: MailraftShardWithoutLeader
        exp_alerts:
          - exp_labels: {shard: "1", severity: critical}
            exp_annotations: {summary: "shard 1 has no leader and cannot accept writes"}

  - name: leadership is flapping
    interval: 30s
    input_series:
      - {series: 'mailraft_leader_changes_total{shard="1", instance="n1"}', values: "0+1x20"}
      - {series: 'mailraft_leader_changes_total{shard="2", instance="n1"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 8m
        alertname: MailraftLeaderFlapping
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "the leader of shard 1 changed 10 times in 5 minutes"}

  - name: one disk is slow
    interval: 5s
    input_series:
      - {series: 'mailraft_flush_seconds_bucket{le="0.1", instance="n1"}', values: "0x40"}
      - {series: 'mailraft_flush_seconds_bucket{le="0.25", instance="n1"}', values: "0+10x40"}
      - {series: 'mailraft_flush_seconds_bucket{le="+Inf", instance="n1"}', values: "0+10x40"}
      - {series: 'mailraft_flush_seconds_bucket{le="0.1", instance="n2"}', values: "0+10x40"}
      - {series: 'mailraft_flush_seconds_bucket{le="0.25", instance="n2"}', values: "0+10x40"}
      - {series: 'mailraft_flush_seconds_bucket{le="+Inf", instance="n2"}', values: "0+10x40"}
    alert_rule_test:
      - eval_time: 2m
        alertname: MailraftFlushSlow
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "a flush on n1 takes 248.5ms (p99)"}
