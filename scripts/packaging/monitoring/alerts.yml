# Prometheus alert rules for Tidemark. They expect a scrape job named "tidemark" that lists every node.
groups:
  - name: tidemark
    rules:
      - alert: TidemarkNodeDown
        expr: up{job="tidemark"} == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Prometheus cannot scrape the node.

      - alert: TidemarkCriticalProblem
        # Every node lists the problems of the whole cluster.
        expr: max without (instance, severity) (tidemark_problems{severity="critical"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The cluster has the problem {{ $labels.kind }}. See SHOW PROBLEMS.

      - alert: TidemarkDegraded
        expr: max without (instance, severity) (tidemark_problems{severity="warning",kind!="series_limit"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The cluster has the problem {{ $labels.kind }}. See SHOW PROBLEMS.

      - alert: TidemarkSeriesLimit
        expr: max without (instance, severity) (tidemark_problems{kind="series_limit"}) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A series limit needs attention. See SHOW PROBLEMS and SHOW SERIES LIMITS.

      - alert: TidemarkServerErrors
        expr: sum without (core) (increase(tidemark_server_errors_total[5m])) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Requests keep failing with a 5xx status.

      - alert: TidemarkWalCorrupt
        expr: sum without (core) (tidemark_wal_corruptions_total) > 0
        labels: {severity: page}
        annotations:
          summary: The WAL was corrupt at startup. Check the disk.

      - alert: TidemarkDataFileCorrupt
        expr: >-
          sum without (core) (increase(tidemark_scrub_corruptions_total[1h])) > 0
          or sum without (core) (increase(tidemark_shard_corruptions_total[1h])) > 0
        labels: {severity: page}
        annotations:
          summary: A data file is corrupt. Check the disk.

      - alert: TidemarkHintsDropped
        expr: sum without (core) (increase(tidemark_hints_dropped_total[1h])) > 0
        labels: {severity: page}
        annotations:
          summary: Writes that were queued for another node were dropped.

      - alert: TidemarkDiskNearlyFull
        expr: tidemark_disk_free_bytes < 2 ^ 30
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The data disk has less than 1 GiB free.

      - alert: TidemarkDiskFillingUp
        expr: predict_linear(tidemark_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The data disk will be full within a day at the current rate.

      - alert: TidemarkPeerBehind
        expr: tidemark_peer_lag_seconds > 60
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: A peer lacks writes that are more than a minute old.

      - alert: TidemarkBackupMissing
        # A new cluster has 36 hours for its first backup.
        expr: >-
          time() - tidemark_last_backup_timestamp_seconds > 36 * 3600
          unless (
            tidemark_last_backup_timestamp_seconds == 0
            unless on (job) last_over_time(tidemark_last_backup_timestamp_seconds[12h] offset 36h)
          )
        labels: {severity: ticket}
        annotations:
          summary: No backup has completed for 36 hours.

      - alert: TidemarkPointsRejected
        expr: sum without (core) (increase(tidemark_points_written_dropped_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Points were rejected. See SHOW REJECTS.

      - alert: TidemarkWritesRejected
        expr: sum without (core) (increase(tidemark_write_requests_rejected_total[10m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Writes keep failing with a 4xx status. See SHOW REJECTS and the access log.

      - alert: TidemarkListenerFailing
        expr: sum without (core) (increase(tidemark_listener_errors_total[10m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: A listener keeps dropping input. See SHOW REJECTS and the log.

      - alert: TidemarkListenerLostInput
        # A loss during a start can leave the counter at the value that it had before the restart.
        expr: >-
          sum without (core) (increase(tidemark_listener_losses_total[15m])) > 0
          or (sum without (core) (tidemark_listener_losses_total) > 0 and resets(process_cpu_seconds_total[15m]) > 0)
        labels: {severity: ticket}
        annotations:
          summary: A listener has lost input. See SHOW STATS and the log.

      - alert: TidemarkSubscriptionDroppedPoints
        expr: sum without (core) (increase(tidemark_subscription_points_dropped_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A subscription has dropped points. See SHOW STATS and the log.

      - alert: TidemarkSubscriptionRetrying
        expr: sum without (core) (tidemark_subscription_queues_retrying) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A subscription cannot deliver its queue. See SHOW STATS and the log.

      - alert: TidemarkSubscriptionBacklogOld
        expr: max without (core) (tidemark_subscription_backlog_age_seconds) > 3600
        labels: {severity: ticket}
        annotations:
          summary: A durable subscription is over an hour behind. See SHOW SUBSCRIPTION BACKLOG.

      - alert: TidemarkSubscriptionQueueNearlyFull
        expr: max without (core) (tidemark_subscription_queue_fill_percent) > 80
        labels: {severity: ticket}
        annotations:
          summary: A durable subscription will soon drop points. See SHOW SUBSCRIPTION BACKLOG.

      - alert: TidemarkIndexNearlyFull
        expr: max without (core) (tidemark_index_pool_bytes / tidemark_index_pool_limit_bytes) > 0.9
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The index pool of a core is over 90% full. Raise the memory limit.

      - alert: TidemarkCompactionsFailing
        expr: sum without (core) (increase(tidemark_compaction_errors_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Compactions have failed. See the log.

      - alert: TidemarkContinuousQueriesFailing
        expr: sum without (core) (increase(tidemark_continuous_queries_failed_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Continuous queries have failed. See SHOW DIAGNOSTICS.
