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

  - name: the controller lacks disk space for copies
    interval: 1m
    input_series:
      - {series: 'mailraft_shards_waiting_for_space{instance="n1"}', values: "2x20"}
      - {series: 'mailraft_shards_without_spare_space{instance="n1"}', values: "2x20"}
    alert_rule_test:
      - eval_time: 16m
        alertname: MailraftWaitingForSpace
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "copies of 2 shards wait for disk space"}
      - eval_time: 16m
        alertname: MailraftNoSpareSpace
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "after the loss of a node, 2 replicas would not fit on the other disks"}

  - name: a broken link keeps a node from rejoining
    interval: 1m
    input_series:
      - {series: 'mailraft_peer_link_up{node="3", instance="n1"}', values: "1x10"}
      - {series: 'mailraft_peer_link_up{node="3", instance="n2"}', values: "0x10"}
      - {series: 'mailraft_peer_link_up{node="1", instance="n2"}', values: "1x10"}
      - {series: 'mailraft_replicas_not_voting{instance="n3"}', values: "2x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: MailraftLinkDown
        exp_alerts:
          - exp_labels: {node: "3", severity: warning}
            exp_annotations: {summary: "node 3 does not acknowledge the heartbeats of a peer"}
      - eval_time: 6m
        alertname: MailraftReplicaNotVoting
        exp_alerts:
          - exp_labels: {instance: n3, severity: warning}
            exp_annotations: {summary: "2 replicas on n3 cannot vote"}

  - name: one witness keeps a growing log, another discards its entries
    interval: 1m
    input_series:
      - {series: 'mailraft_shard_witness_retained_entries{shard="1", instance="n3"}', values: "2000x20"}
      - {series: 'mailraft_shard_witness_retained_entries{shard="2", instance="n4"}', values: "2000 0 2000 0 2000 0 2000 0 2000 0 2000"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftWitnessLogGrowing
        exp_alerts:
          - exp_labels: {instance: n3, severity: warning}
            exp_annotations: {summary: "the witness n3 keeps 2000 log entries for a full replica that is behind"}

  - name: cold storage fails on one node, and only briefly on another
    interval: 5m
    input_series:
      - {series: 'mailraft_cold_access_failed{instance="n1"}', values: "1x14"}
      - {series: 'mailraft_cold_access_failed{instance="n2"}', values: "1 0x13"}
      - {series: 'mailraft_cold_stalled_shards{instance="n1"}', values: "3x14"}
      - {series: 'mailraft_cold_stalled_shards{instance="n2"}', values: "0x6 3x7"}
      - {series: 'mailraft_cold_shared_shards{instance="n1"}', values: "2x14"}
      - {series: 'mailraft_cold_shared_shards{instance="n2"}', values: "0x14"}
      - {series: 'mailraft_cold_reads_total{instance="n1", outcome="unavailable"}', values: "0+1x14"}
      - {series: 'mailraft_cold_reads_total{instance="n2", outcome="missing"}', values: "0x6 1x7"}
      - {series: 'mailraft_cold_pack_events_total{instance="n3", event="damaged"}', values: "0x6 1x7"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftColdStorageUnavailable
        exp_alerts:
          - exp_labels: {instance: n1, severity: critical}
            exp_annotations: {summary: "n1 cannot read from cold storage"}
      - eval_time: 10m
        alertname: MailraftColdStorageShared
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "another cluster with the same ID uses the packs of 2 shards that n1 leads"}
      - eval_time: 65m
        alertname: MailraftColdStorageStalled
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "the work on cold storage has stalled in 3 shards that n1 leads"}
      - eval_time: 65m
        alertname: MailraftColdPackDamaged
        exp_alerts:
          - exp_labels: {instance: n2, severity: critical}
            exp_annotations: {summary: "n2 has found a missing or damaged pack in cold storage"}
          - exp_labels: {instance: n3, severity: critical}
            exp_annotations: {summary: "n3 has found a missing or damaged pack in cold storage"}

  - name: replicas are damaged, and only some damage is repaired
    interval: 1m
    input_series:
      - {series: 'mailraft_shard_lost_bodies{shard="1", instance="n1"}', values: "2x12"}
      - {series: 'mailraft_shard_lost_bodies{shard="1", instance="n2"}', values: "2x12"}
      - {series: 'mailraft_shard_lost_bodies{shard="2", instance="n1"}', values: "1 1 stale"}
      - {series: 'mailraft_shard_lost_bodies{shard="3", instance="n1"}', values: "0x12"}
      - {series: 'mailraft_shard_damaged{shard="1", state="lost_bodies", instance="n1"}', values: "1x12"}
      - {series: 'mailraft_shard_damaged{shard="3", state="irreparable", instance="n1"}', values: "1x12"}
      - {series: 'mailraft_shard_damaged{shard="4", state="unreadable", instance="n2"}', values: "1x5 stale"}
      - {series: 'mailraft_shard_damaged{shard="4", state="waiting", instance="n2"}', values: "_x6 1x6"}
      - {series: 'mailraft_shard_damaged{shard="5", state="fetching_bodies", instance="n2"}', values: "1 1 stale"}
      - {series: 'mailraft_shard_damaged{shard="6", state="rebuilding", instance="n3"}', values: "1x12"}
    alert_rule_test:
      - eval_time: 11m
        alertname: MailraftMailLost
        exp_alerts:
          - exp_labels: {shard: "1", severity: critical}
            exp_annotations: {summary: "no node has an intact copy of 2 message bodies of shard 1"}
      - eval_time: 11m
        alertname: MailraftReplicaIrreparable
        exp_alerts:
          - exp_labels: {instance: n1, shard: "3", severity: critical}
            exp_annotations: {summary: "the replica of shard 3 on n1 is damaged, and no other replica can repair it"}
      - eval_time: 11m
        alertname: MailraftRepairStalled
        exp_alerts:
          - exp_labels: {instance: n2, shard: "4", severity: warning}
            exp_annotations: {summary: "the damaged replica of shard 4 on n2 has not been repaired"}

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

  # The clock of a test starts at 0, so an expiry time is also the initial remaining lifetime.
  - name: cluster certificates expire in 20, 2 and 100 days, and a CA in 100 days
    interval: 1m
    input_series:
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="process", instance="n1"}', values: "1728600x10"}
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="process", instance="n2"}', values: "173400x10"}
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="authority", instance="n2"}', values: "99999999x10"}
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="process", instance="n3"}', values: "8640600x10"}
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="authority", instance="n3"}', values: "8640600x10"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftCertificateExpiring
        exp_alerts:
          - exp_labels: {kind: process, instance: n1, severity: warning}
            exp_annotations: {summary: "the process certificate of n1 expires in 20d 0h 0m 0s"}
          - exp_labels: {kind: process, instance: n2, severity: warning}
            exp_annotations: {summary: "the process certificate of n2 expires in 2d 0h 0m 0s"}
          - exp_labels: {kind: authority, instance: n3, severity: warning}
            exp_annotations: {summary: "the authority certificate of n3 expires in 100d 0h 0m 0s"}
      - eval_time: 10m
        alertname: MailraftCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {instance: n2, severity: critical}
            exp_annotations: {summary: "a certificate of n2 has expired or expires within 3 days"}

  - name: one of a gateway's mail certificates expires in 2 days, and another gateway's was renewed
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_certificate_expiry_timestamp_seconds{file="a.pem", instance="g1"}', values: "173400x10"}
      - {series: 'mailraft_gateway_certificate_expiry_timestamp_seconds{file="b.pem", instance="g1"}', values: "1728600x10"}
      - {series: 'mailraft_certificate_expiry_timestamp_seconds{kind="process", instance="g1"}', values: "99999999x10"}
      - {series: 'mailraft_gateway_certificate_expiry_timestamp_seconds{file="a.pem", instance="g2"}', values: "173400x7 7776000x2"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftMailCertificateExpiring
        exp_alerts:
          - exp_labels: {file: a.pem, instance: g1, severity: warning}
            exp_annotations: {summary: "a.pem on g1 expires in 2d 0h 0m 0s"}
      - eval_time: 10m
        alertname: MailraftCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {instance: g1, severity: critical}
            exp_annotations: {summary: "a certificate of g1 has expired or expires within 3 days"}

  - name: two certificates for 160 hours have 60 hours and 30 hours left
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_certificate_expiry_timestamp_seconds{file="a.pem", instance="g1"}', values: "216600x10"}
      - {series: 'mailraft_gateway_certificate_warning_seconds{file="a.pem", instance="g1"}', values: "144000x10"}
      - {series: 'mailraft_gateway_certificate_expiry_timestamp_seconds{file="a.pem", instance="g2"}', values: "108600x10"}
      - {series: 'mailraft_gateway_certificate_warning_seconds{file="a.pem", instance="g2"}', values: "144000x10"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftMailCertificateExpiring
        exp_alerts:
          - exp_labels: {file: a.pem, instance: g2, severity: warning}
            exp_annotations: {summary: "a.pem on g2 expires in 1d 6h 0m 0s"}
      - eval_time: 10m
        alertname: MailraftCertificateExpiryImminent
        exp_alerts: []

  - name: one gateway is down, one is not ready, and one has restarted
    interval: 15s
    input_series:
      - {series: 'up{job="mailraft", process="gateway", instance="g1"}', values: "1 0x12"}
      - {series: 'mailraft_ready{process="gateway", instance="g2"}', values: "1 0x12"}
      - {series: 'up{job="mailraft", process="gateway", instance="g3"}', values: "1x5 0 0 1x6"}
      - {series: 'mailraft_ready{process="gateway", instance="g3"}', values: "1x5 _ _ 0 1x5"}
      - {series: 'mailraft_ready{process="node", instance="n1"}', values: "0x13"}
    alert_rule_test:
      - eval_time: 2m
        alertname: MailraftGatewayDown
        exp_alerts:
          - exp_labels: {job: mailraft, process: gateway, instance: g1, severity: critical}
            exp_annotations: {summary: "the gateway g1 is unreachable"}
      - eval_time: 2m
        alertname: MailraftProcessDown
        exp_alerts: []
      - eval_time: 2m
        alertname: MailraftGatewayNotReady
        exp_alerts:
          - exp_labels: {process: gateway, instance: g2, severity: critical}
            exp_annotations: {summary: "the gateway g2 gets no response from the storage nodes"}

  - name: one gateway defers half of its mail, and two others retry a few full mailboxes
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_lmtp_recipients_total{outcome="deferred", instance="g1"}', values: "0+5x20"}
      - {series: 'mailraft_gateway_lmtp_recipients_total{outcome="delivered", instance="g1"}', values: "0+5x20"}
      - {series: 'mailraft_gateway_lmtp_recipients_total{outcome="deferred", instance="busy"}', values: "0+5x20"}
      - {series: 'mailraft_gateway_lmtp_recipients_total{outcome="delivered", instance="busy"}', values: "0+500x20"}
      - {series: 'mailraft_gateway_lmtp_recipients_total{outcome="deferred", instance="quiet"}', values: "0x6 1x6 2x6"}
    alert_rule_test:
      - eval_time: 20m
        alertname: MailraftDeliveriesDeferred
        exp_alerts:
          - exp_labels: {instance: g1, severity: warning}
            exp_annotations: {summary: "g1 defers 50% of its deliveries"}

  - name: LDAP is down, while the store only rejects passwords
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_login_backend_requests_total{backend="ldap", operation="login", outcome="accepted", instance="g1"}', values: "7x10"}
      - {series: 'mailraft_gateway_login_backend_requests_total{backend="ldap", operation="login", outcome="unavailable", instance="g1"}', values: "0+3x10"}
      - {series: 'mailraft_gateway_login_backend_requests_total{backend="store", operation="login", outcome="rejected", instance="g1"}', values: "0+90x10"}
    alert_rule_test:
      - eval_time: 8m
        alertname: MailraftLoginBackendDown
        exp_alerts:
          - exp_labels: {backend: ldap, instance: g1, severity: critical}
            exp_annotations: {summary: "the login back end ldap fails 100% of the requests of g1"}

  - name: the IMAP listener is at its limit, and the LMTP listener was long ago
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_connections_refused_total{door="imaps", instance="g1"}', values: "0+2x10"}
      - {series: 'mailraft_gateway_connections_refused_total{door="lmtp", instance="g1"}', values: "0 9x9"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftConnectionLimitReached
        exp_alerts:
          - exp_labels: {door: imaps, instance: g1, severity: warning}
            exp_annotations: {summary: "g1 refuses imaps connections because it has reached its limit"}

  - name: one of two gateways has a wrong password for the relay
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_queue_access_failures_total{kind="smtp", instance="g1"}', values: "0 1x9"}
      - {series: 'mailraft_gateway_queue_access_failures_total{kind="smtp", instance="g2"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 5m
        alertname: MailraftRelayAccessFailing
        exp_alerts:
          - exp_labels: {instance: g1, severity: warning}
            exp_annotations: {summary: "g1 defers mail because TLS with its SMTP relay or the login fails, or the relay blocks its account"}

  - name: all mail of one gateway fails, some of another, and the only message of a third
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_queue_attempts_total{kind="submit", outcome="failed", instance="g1"}', values: "0+2x10"}
      - {series: 'mailraft_gateway_queue_attempts_total{kind="submit", outcome="failed", instance="g2"}', values: "0+2x10"}
      - {series: 'mailraft_gateway_queue_attempts_total{kind="submit", outcome="done", instance="g2"}', values: "0+9x10"}
      - {series: 'mailraft_gateway_queue_attempts_total{kind="smtp", outcome="failed", instance="g3"}', values: "0 1x9"}
    alert_rule_test:
      - eval_time: 10m
        alertname: MailraftOutgoingMailFailing
        exp_alerts:
          - exp_labels: {instance: g1, severity: warning}
            exp_annotations: {summary: "most outgoing mail of g1 fails permanently"}

  - name: old entries are retried on one gateway, one cannot poll, and one is only busy
    interval: 1m
    input_series:
      - {series: 'mailraft_gateway_queue_delay_seconds_count{kind="mail", instance="g1"}', values: "0+3x20"}
      - {series: 'mailraft_gateway_queue_delay_seconds_bucket{kind="mail", instance="g1", le="600.0"}', values: "0+1x20"}
      - {series: 'mailraft_gateway_queue_poll_failed{kind="mail", instance="g2"}', values: "1x20"}
      - {series: 'mailraft_gateway_queue_delay_seconds_count{kind="mail", instance="g3"}', values: "0+900x20"}
      - {series: 'mailraft_gateway_queue_delay_seconds_bucket{kind="mail", instance="g3", le="600.0"}', values: "0+900x20"}
      - {series: 'mailraft_gateway_queue_poll_failed{kind="mail", instance="g3"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 20m
        alertname: MailraftGatewayQueueBacklog
        exp_alerts:
          - exp_labels: {kind: mail, instance: g1, severity: warning}
            exp_annotations: {summary: "entries of the mail queue wait for more than 10 minutes on g1"}
          - exp_labels: {kind: mail, instance: g2, severity: warning}
            exp_annotations: {summary: "entries of the mail queue wait for more than 10 minutes on g2"}

  - name: one node approaches the limits of growth, and the other is a witness with a long log
    interval: 1m
    input_series:
      - {series: 'mailraft_shard_log_bytes{shard="1", instance="n1"}', values: "5368709120x70"}
      - {series: 'mailraft_shard_log_bytes{shard="1", instance="n2"}', values: "5368709120x70"}
      - {series: 'mailraft_shard_leader{shard="1", instance="n1"}', values: "1x70"}
      - {series: 'mailraft_shard_leader{shard="1", instance="n2"}', values: "0x70"}
      - {series: 'mailraft_scrub_overdue_seconds{instance="n1"}', values: "0+60x70"}
      - {series: 'mailraft_scrub_overdue_seconds{instance="n2"}', values: "0x70"}
      - {series: 'mailraft_background_failing{task="scrub", instance="n1"}', values: "1x70"}
      - {series: 'mailraft_background_failures_total{task="scrub", instance="n1"}', values: "1+6x70"}
      - {series: 'mailraft_background_failing{task="scrub", instance="n2"}', values: "1x70"}
      - {series: 'mailraft_background_failures_total{task="scrub", instance="n2"}', values: "1x70"}
      - {series: 'mailraft_shard_request_ids{shard="1", instance="n1"}', values: "40000000x70"}
      - {series: 'mailraft_shard_request_ids{shard="2", instance="n1"}', values: "25000000x70"}
    alert_rule_test:
      - eval_time: 70m
        alertname: MailraftSnapshotLogGrowing
        exp_alerts:
          - exp_labels: {shard: "1", instance: n1, severity: warning}
            exp_annotations: {summary: "the log of shard 1 has grown to 5GiB; at 8GiB, a replica needs another snapshot"}
      - eval_time: 70m
        alertname: MailraftBackgroundTaskFailing
        exp_alerts:
          - exp_labels: {task: scrub, instance: n1, severity: warning}
            exp_annotations: {summary: "the background task 'scrub' of n1 keeps failing"}
      - eval_time: 70m
        alertname: MailraftScrubBehind
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "the daily scrub of n1 is overdue by 1h 10m 0s"}
      - eval_time: 70m
        alertname: MailraftRequestIdsNearLimit
        exp_alerts:
          - exp_labels: {shard: "1", severity: warning}
            exp_annotations: {summary: "shard 1 counts 40M request ids; writes are rejected at 50M"}

  - name: one disk keeps needing repairs, and another needed them long ago
    interval: 1m
    input_series:
      - {series: 'mailraft_disk_repairs_total{kind="body", instance="n1"}', values: "0x5 7x15"}
      - {series: 'mailraft_disk_repairs_total{kind="table", instance="n1"}', values: "0x5 3x15"}
      - {series: 'mailraft_disk_repairs_total{kind="body", instance="n2"}', values: "50x5 51x15"}
    alert_rule_test:
      - eval_time: 20m
        alertname: MailraftDiskNeedsRepairs
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "the data disk of n1 has needed ten or more repairs within a week"}

  - name: one web process is down, and one is not ready
    interval: 15s
    input_series:
      - {series: 'up{job="mailraft", process="web", instance="w1"}', values: "1 0x12"}
      - {series: 'mailraft_ready{process="web", instance="w2"}', values: "1 0x12"}
      - {series: 'mailraft_ready{process="web", instance="w3"}', values: "1x13"}
    alert_rule_test:
      - eval_time: 2m
        alertname: MailraftWebDown
        exp_alerts:
          - exp_labels: {job: mailraft, process: web, instance: w1, severity: warning}
            exp_annotations: {summary: "the web process w1 is unreachable or not ready"}
          - exp_labels: {process: web, instance: w2, severity: warning}
            exp_annotations: {summary: "the web process w2 is unreachable or not ready"}
      - eval_time: 2m
        alertname: MailraftProcessDown
        exp_alerts: []

  - name: one process refuses work, one is nearly full, and one without a budget is large
    interval: 1m
    input_series:
      - {series: 'mailraft_memory_rejections_total{kind="uploads", instance="n1"}', values: "0+5x15"}
      - {series: 'mailraft_memory_budget_bytes{instance="n2"}', values: "1000x15"}
      - {series: 'process_resident_memory_bytes{instance="n2"}', values: "900x15"}
      - {series: 'mailraft_memory_budget_bytes{instance="n3"}', values: "0x15"}
      - {series: 'process_resident_memory_bytes{instance="n3"}', values: "900x15"}
    alert_rule_test:
      - eval_time: 14m
        alertname: MailraftMemoryShort
        exp_alerts:
          - exp_labels: {instance: n1, severity: warning}
            exp_annotations: {summary: "n1 is at the limit of its memory budget"}
          - exp_labels: {instance: n2, severity: warning}
            exp_annotations: {summary: "n2 is at the limit of its memory budget"}
