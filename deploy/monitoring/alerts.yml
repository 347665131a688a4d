# Prometheus alert rules for md99. The scrape job must be named md99. Test: promtool test rules alerts.test.yml
#
# The metrics of the whole cluster come from the leader, so the rules drop the `instance` label. An election then does
# not restart an alert.
groups:
  - name: md99-cluster
    rules:
      - alert: Md99NoQuorum
        expr: max by (cluster) (md99_member_is_leader{cluster!=""}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no quorum, so all I/O waits. Start the stopped nodes and witnesses."
      - alert: Md99Degraded
        expr: min by (cluster) (md99_cluster_health) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} is degraded. `cluster status` shows the cause."
      - alert: Md99NoFailureSurvivable
        expr: >
          max by (cluster) (md99_cluster_survivable_failures{scope="storage_host"}) == 0
          and max by (cluster) (max_over_time(md99_cluster_survivable_failures{scope="storage_host"}[7d])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The next host failure can stop I/O in cluster {{ $labels.cluster }}. Run `cluster status`."
      - alert: Md99MemberDown
        expr: max by (cluster, node, role) (md99_cluster_member_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not hear {{ $labels.node }}. Start it, or check its network."
      - alert: Md99GatewayDown
        expr: max by (cluster, gateway) (md99_cluster_gateway_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not hear {{ $labels.gateway }}. Start it, or run `cluster remove-gateway`."
      - alert: Md99ScrapeFailing
        expr: up{job="md99"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check the daemon and its `metrics_listen`."
      - alert: Md99DataPathUnresponsive
        expr: max by (cluster, daemon) (md99_data_path_unresponsive) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A data thread of {{ $labels.daemon }} does not answer. Check its disks with `dmesg`."
      - alert: Md99HostProblem
        expr: max by (cluster, daemon, code) (md99_cluster_host_problem) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The host of {{ $labels.daemon }} has a fault ({{ $labels.code }}). `cluster status` describes it."
      - alert: Md99CertificateExpiring
        expr: min by (cluster, daemon) (md99_certificate_expiry_timestamp_seconds) - time() < 90 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.daemon }} expires within 90 days. Its log says why renewal fails."

  - name: md99-volumes
    rules:
      - alert: Md99VolumeNotServing
        expr: max by (cluster, volume) (md99_volume_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} is exported but takes no I/O. `cluster status` shows the cause."
      - alert: Md99VolumeStalled
        expr: max by (cluster, volume) (md99_volume_current_stall_seconds) > 15
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} completes no request. `cluster status` shows the cause."
      - alert: Md99VolumeErrors
        expr: sum by (cluster, volume) (increase(md99_volume_errors_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Requests to volume {{ $labels.volume }} fail. `cluster status` shows the cause."
      - alert: Md99ShareNotServed
        expr: max by (cluster, volume) (md99_share_served) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Share {{ $labels.volume }} does not answer its clients. `cluster list-shares` shows the cause."
      - alert: Md99ShareNearlyFull
        expr: max by (cluster, volume) (md99_share_used_bytes / md99_share_size_bytes) > 0.95
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Share {{ $labels.volume }} is nearly full. Delete files, or run `cluster resize-volume`."
      - alert: Md99VolumeDegraded
        expr: max by (cluster, volume) (md99_volume_replicas - md99_volume_replicas_in_sync) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has a replica out of sync. Run `cluster show-volume`."
      - alert: Md99VolumeLastReplica
        expr: max by (cluster, volume) (md99_volume_replicas_in_sync == 1 and md99_volume_replicas > 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A part of volume {{ $labels.volume }} has only one current copy. Run `cluster show-volume`."
      - alert: Md99UnrepairedBlocks
        expr: max by (cluster, volume) (md99_volume_unrepaired_blocks) > 0
        labels: {severity: critical}
        annotations:
          summary: "A scrub could not repair blocks of volume {{ $labels.volume }}. Run `cluster scrub-volume`."
      - alert: Md99VolumeAtLimit
        expr: max by (cluster, volume) (avg_over_time(md99_volume_limit_utilization_ratio[5m])) > 0.95
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Volume {{ $labels.volume }} runs at its limit. `cluster set-volume` changes it."

  - name: md99-snapshots
    rules:
      - alert: Md99SnapshotSpaceLow
        expr: md99_pool_free_bytes < md99_pool_snapshot_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.node }} is low on space for snapshots. Delete some, or add space."
      - alert: Md99SnapshotSpaceFull
        expr: max by (cluster, volume) (md99_replica_snapshot_area_full) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A snapshot area of volume {{ $labels.volume }} cannot grow. Delete snapshots, or add space."
      - alert: Md99ScheduleMissed
        expr: max by (cluster, volume) (md99_volume_schedule_missed) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has missed a scheduled snapshot. `cluster status` shows the cause."
      - alert: Md99SnapshotDamaged
        expr: max by (cluster, volume) (md99_volume_snapshots_damaged + md99_volume_origin_damaged) > 0
        labels: {severity: warning}
        annotations:
          summary: "A snapshot or the origin of volume {{ $labels.volume }} is damaged. Run `cluster status`."
      - alert: Md99SnapshotPending
        expr: max by (cluster, volume) (md99_volume_snapshot_pending) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A snapshot or rollback of volume {{ $labels.volume }} does not complete. Run `cluster status`."

  - name: md99-backups
    rules:
      - alert: Md99BackupFailing
        expr: max by (cluster, volume, repository) (md99_volume_backup_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Backups of volume {{ $labels.volume }} to {{ $labels.repository }} fail. `cluster status` shows the cause."
      - alert: Md99BackupLate
        expr: max by (cluster, volume, repository) (md99_volume_backup_late) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has no recent backup in {{ $labels.repository }}. Run `cluster list-jobs`."
      - alert: Md99BackupDamaged
        expr: max by (cluster, repository) (md99_repository_damaged_backups) > 0
        labels: {severity: warning}
        annotations:
          summary: "Repository {{ $labels.repository }} has backups that cannot be restored. Run `cluster list-backups`."
      - alert: Md99PruningFailing
        expr: max by (cluster, repository) (md99_repository_backup_pruning_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The pruning of repository {{ $labels.repository }} fails. `cluster status` shows the cause."
      - alert: Md99VerificationFailing
        expr: max by (cluster, repository) (md99_repository_backup_verification_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Repository {{ $labels.repository }} is not being verified. `cluster status` shows the cause."
      - alert: Md99RestoreDrillFailing
        expr: max by (cluster, volume, repository) (md99_volume_restore_drill_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has not passed its restore drill. `cluster status` shows the cause."
      # The threshold suits the default, which reads all data every 30 days.
      - alert: Md99BackupUnproven
        expr: time() - max by (cluster, volume, repository) (md99_volume_last_proven_restorable_timestamp_seconds) > 45 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has not been proven restorable for 45 days. Run `cluster verify-repository`."
      - alert: Md99VolumeSuperseded
        expr: max by (cluster, volume, repository) (md99_volume_superseded) == 1
        labels: {severity: critical}
        annotations:
          summary: "Another cluster has promoted its copy of volume {{ $labels.volume }}. Stop the hosts that use this one."
      - alert: Md99RestoreStalled
        expr: max by (cluster, volume) (md99_volume_restore_stalled) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The restore of volume {{ $labels.volume }} cannot read its backup. `cluster status` shows the cause."
      - alert: Md99StandbyFailing
        expr: max by (cluster, volume, repository) (md99_volume_standby_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Standby {{ $labels.volume }} is not being updated. `cluster status` shows the cause."
      # A standby without a threshold of its own gets one that suits a daily schedule.
      - alert: Md99StandbyLagging
        expr: >-
          max by (cluster, volume, repository) (md99_volume_standby_lag_seconds) > (
          max by (cluster, volume, repository) (md99_volume_standby_max_lag_seconds)
          or max by (cluster, volume, repository) (md99_volume_standby_lag_seconds) * 0 + 26 * 3600)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Standby {{ $labels.volume }} is far behind. Run `cluster status` in its primary's cluster."

  # A node of md99 0.3.0 has no physical size, so its capacity is used.
  - name: md99-pools
    rules:
      - alert: Md99PoolNearlyFull
        expr: md99_pool_free_bytes / (md99_pool_physical_bytes or md99_pool_capacity_bytes) < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.node }} is over 85 % full. Add space, or run `cluster rebalance`."
      - alert: Md99PoolFull
        expr: md99_pool_free_bytes / (md99_pool_physical_bytes or md99_pool_capacity_bytes) < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.node }} is over 95 % full. A replica that cannot grow is evicted."
      # These two keep firing for a day while their node cannot be scraped.
      - alert: Md99PoolProblem
        expr: md99_pool_problems > 0 or (last_over_time(md99_pool_problems[1d]) > 0 and on (job, instance) up == 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.node }} has a problem. `cluster show-node` describes it."
      - alert: Md99DiskUnhealthy
        expr: >
          md99_disk_finding == 1
          or (last_over_time(md99_disk_finding[1d]) and on (job, instance) up == 0
              and ignoring (alertname, alertstate, severity) ALERTS{alertname="Md99DiskUnhealthy"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.code }}: {{ $labels.device }} of {{ $labels.node }}, serial number {{ $labels.serial }}. See `cluster status`."
      - alert: Md99DiskErrors
        expr: sum by (cluster, node, pool) (increase(md99_pool_disk_errors_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Disk operations fail in pool {{ $labels.pool }} of {{ $labels.node }}. Check `dmesg` there."
      - alert: Md99ChecksumErrors
        expr: sum by (cluster, node, pool) (increase(md99_replica_checksum_errors_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.node }} returns damaged blocks. Check its disk, and scrub."
      - alert: Md99DiskSlow
        expr: >
          sum by (cluster, node, pool) (rate(md99_pool_disk_latency_seconds_sum[5m]))
          / sum by (cluster, node, pool) (rate(md99_pool_disk_latency_seconds_count[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of pool {{ $labels.pool }} of {{ $labels.node }} takes over 250 ms on average. Check it."
