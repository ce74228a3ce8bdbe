# Tests for `promtool test rules`. Each alert must fire for the instance "bad" and not for "good".
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="tidemark",instance="good"}
        values: 1x58 0 0
      - series: up{job="tidemark",instance="bad"}
        values: 0x90
    alert_rule_test:
      - alertname: TidemarkNodeDown
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: Prometheus cannot scrape the node.

  - interval: 1m
    input_series:
      - series: tidemark_problems{job="tidemark",instance="good",kind="no_leader",severity="critical"}
        values: 0x59 1
      - series: tidemark_problems{job="tidemark",instance="bad",kind="data_loss",severity="critical"}
        values: 1x90
      - series: tidemark_problems{job="tidemark",instance="other",kind="data_loss",severity="critical"}
        values: 1x90
    alert_rule_test:
      - alertname: TidemarkCriticalProblem
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, kind: data_loss, severity: page}
            exp_annotations:
              summary: The cluster has the problem data_loss. See SHOW PROBLEMS.

  - interval: 1m
    input_series:
      - series: tidemark_problems{job="tidemark",instance="good",kind="starting",severity="warning"}
        values: 0x54 1x5
      - series: tidemark_problems{job="tidemark",instance="bad",kind="node_unreachable",severity="warning"}
        values: 1x90
      - series: tidemark_problems{job="tidemark",instance="other",kind="node_unreachable",severity="warning"}
        values: 1x90
      - series: tidemark_problems{job="tidemark",instance="bad",kind="series_limit",severity="warning"}
        values: 1x90
    alert_rule_test:
      - alertname: TidemarkDegraded
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, kind: node_unreachable, severity: ticket}
            exp_annotations:
              summary: The cluster has the problem node_unreachable. See SHOW PROBLEMS.
      - alertname: TidemarkSeriesLimit
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: tidemark, kind: series_limit, severity: ticket}
            exp_annotations:
              summary: A series limit needs attention. See SHOW PROBLEMS and SHOW SERIES LIMITS.

  - interval: 1m
    input_series:
      - series: tidemark_server_errors_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_server_errors_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkServerErrors
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: Requests keep failing with a 5xx status.

  - interval: 1m
    input_series:
      - series: tidemark_wal_corruptions_total{job="tidemark",instance="good",core="0"}
        values: 0x90
      - series: tidemark_wal_corruptions_total{job="tidemark",instance="bad",core="0"}
        values: 1x90
    alert_rule_test:
      - alertname: TidemarkWalCorrupt
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: The WAL was corrupt at startup. Check the disk.

  - interval: 1m
    input_series:
      - series: tidemark_scrub_corruptions_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_scrub_corruptions_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkDataFileCorrupt
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: A data file is corrupt. Check the disk.

  - interval: 1m
    input_series:
      - series: tidemark_shard_corruptions_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_shard_corruptions_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkDataFileCorrupt
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: A data file is corrupt. Check the disk.

  - interval: 1m
    input_series:
      - series: tidemark_hints_dropped_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_hints_dropped_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkHintsDropped
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: Writes that were queued for another node were dropped.

  - interval: 1m
    input_series:
      - series: tidemark_disk_free_bytes{job="tidemark",instance="good"}
        values: 2000000000x90
      - series: tidemark_disk_free_bytes{job="tidemark",instance="bad"}
        values: 1000000000x90
    alert_rule_test:
      - alertname: TidemarkDiskNearlyFull
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: page}
            exp_annotations:
              summary: The data disk has less than 1 GiB free.

  - interval: 1m
    input_series:
      - series: tidemark_disk_free_bytes{job="tidemark",instance="good"}
        values: 90000000000-1000000x90
      - series: tidemark_disk_free_bytes{job="tidemark",instance="bad"}
        values: 90000000000-100000000x90
    alert_rule_test:
      - alertname: TidemarkDiskFillingUp
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: The data disk will be full within a day at the current rate.

  - interval: 1m
    input_series:
      - series: tidemark_peer_lag_seconds{job="tidemark",instance="good",peer="2"}
        values: 2x90
      - series: tidemark_peer_lag_seconds{job="tidemark",instance="bad",peer="2"}
        values: 300x90
    alert_rule_test:
      - alertname: TidemarkPeerBehind
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, peer: "2", severity: ticket}
            exp_annotations:
              summary: A peer lacks writes that are more than a minute old.

  - interval: 1m
    input_series:
      - series: tidemark_last_backup_timestamp_seconds{job="tidemark",instance="good"}
        values: -120000x90
      - series: tidemark_last_backup_timestamp_seconds{job="tidemark",instance="bad"}
        values: -130000x90
    alert_rule_test:
      - alertname: TidemarkBackupMissing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: No backup has completed for 36 hours.

  - interval: 1h
    input_series:
      - series: tidemark_last_backup_timestamp_seconds{job="new",instance="good"}
        values: _x30 0x10
      - series: tidemark_last_backup_timestamp_seconds{job="tidemark",instance="bad"}
        values: 0x40
    alert_rule_test:
      - alertname: TidemarkBackupMissing
        eval_time: 37h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: No backup has completed for 36 hours.

  - interval: 1m
    input_series:
      - series: tidemark_points_written_dropped_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_points_written_dropped_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkPointsRejected
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: Points were rejected. See SHOW REJECTS.

  - interval: 1m
    input_series:
      - series: tidemark_write_requests_rejected_total{job="tidemark",instance="good",core="0"}
        values: 0x54 5x35
      - series: tidemark_write_requests_rejected_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkWritesRejected
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: Writes keep failing with a 4xx status. See SHOW REJECTS and the access log.

  - interval: 1m
    input_series:
      - series: tidemark_listener_errors_total{job="tidemark",instance="good",core="0"}
        values: 0x54 5x35
      - series: tidemark_listener_errors_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkListenerFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A listener keeps dropping input. See SHOW REJECTS and the log.

  - interval: 1m
    input_series:
      - series: tidemark_listener_losses_total{job="tidemark",instance="good",core="0"}
        values: 0x9 5x80
      - series: tidemark_listener_losses_total{job="tidemark",instance="bad",core="0"}
        values: 0x58 1x31
    alert_rule_test:
      - alertname: TidemarkListenerLostInput
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A listener has lost input. See SHOW STATS and the log.

  - interval: 1m
    input_series:
      - series: tidemark_listener_losses_total{job="tidemark",instance="good",core="0"}
        values: 1x58 0x31
      - series: tidemark_listener_losses_total{job="tidemark",instance="bad",core="0"}
        values: 1x90
      - series: process_cpu_seconds_total{job="tidemark",instance="good"}
        values: 0+1x58 0+1x31
      - series: process_cpu_seconds_total{job="tidemark",instance="bad"}
        values: 0+1x58 0+1x31
    alert_rule_test:
      - alertname: TidemarkListenerLostInput
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A listener has lost input. See SHOW STATS and the log.

  - interval: 1m
    input_series:
      - series: tidemark_subscription_points_dropped_total{job="tidemark",instance="good",core="0"}
        values: 0x9 5x80
      - series: tidemark_subscription_points_dropped_total{job="tidemark",instance="bad",core="0"}
        values: 0x58 1x31
    alert_rule_test:
      - alertname: TidemarkSubscriptionDroppedPoints
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A subscription has dropped points. See SHOW STATS and the log.

  - interval: 1m
    input_series:
      - series: tidemark_subscription_queues_retrying{job="tidemark",instance="good",core="0"}
        values: 0x54 1x35
      - series: tidemark_subscription_queues_retrying{job="tidemark",instance="bad",core="0"}
        values: 1x90
    alert_rule_test:
      - alertname: TidemarkSubscriptionRetrying
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A subscription cannot deliver its queue. See SHOW STATS and the log.

  - interval: 1m
    input_series:
      - series: tidemark_subscription_backlog_age_seconds{job="tidemark",instance="good",core="0"}
        values: 3000x90
      - series: tidemark_subscription_backlog_age_seconds{job="tidemark",instance="good",core="1"}
        values: 3000x90
      - series: tidemark_subscription_backlog_age_seconds{job="tidemark",instance="bad",core="0"}
        values: 3700x90
    alert_rule_test:
      - alertname: TidemarkSubscriptionBacklogOld
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A durable subscription is over an hour behind. See SHOW SUBSCRIPTION BACKLOG.

  - interval: 1m
    input_series:
      - series: tidemark_subscription_queue_fill_percent{job="tidemark",instance="good",core="0"}
        values: 70x90
      - series: tidemark_subscription_queue_fill_percent{job="tidemark",instance="good",core="1"}
        values: 70x90
      - series: tidemark_subscription_queue_fill_percent{job="tidemark",instance="bad",core="0"}
        values: 85x90
    alert_rule_test:
      - alertname: TidemarkSubscriptionQueueNearlyFull
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: A durable subscription will soon drop points. See SHOW SUBSCRIPTION BACKLOG.

  - interval: 1m
    input_series:
      - series: tidemark_index_pool_bytes{job="tidemark",instance="good",core="0"}
        values: 80x90
      - series: tidemark_index_pool_bytes{job="tidemark",instance="bad",core="0"}
        values: 95x90
      - series: tidemark_index_pool_limit_bytes{job="tidemark",instance="good",core="0"}
        values: 100x90
      - series: tidemark_index_pool_limit_bytes{job="tidemark",instance="bad",core="0"}
        values: 100x90
    alert_rule_test:
      - alertname: TidemarkIndexNearlyFull
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: The index pool of a core is over 90% full. Raise the memory limit.

  - interval: 1m
    input_series:
      - series: tidemark_compaction_errors_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_compaction_errors_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkCompactionsFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: Compactions have failed. See the log.

  - interval: 1m
    input_series:
      - series: tidemark_continuous_queries_failed_total{job="tidemark",instance="good",core="0"}
        values: 5x90
      - series: tidemark_continuous_queries_failed_total{job="tidemark",instance="bad",core="0"}
        values: 0+1x90
    alert_rule_test:
      - alertname: TidemarkContinuousQueriesFailing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: tidemark, instance: bad, severity: ticket}
            exp_annotations:
              summary: Continuous queries have failed. See SHOW DIAGNOSTICS.
