# Each case has a healthy object beside the faulty one, and lists every alert that fires. Samples are a minute apart.
rule_files: [alerts.yml]
tests:
  - name: an alert about a member outlasts an election
    interval: 1m
    input_series:
      - {series: 'md99_cluster_member_up{cluster="c",node="n1",role="node",instance="a"}', values: 1 0 stale}
      - {series: 'md99_cluster_member_up{cluster="c",node="n1",role="node",instance="b"}', values: _ _ 0}
      - {series: 'md99_cluster_member_up{cluster="c",node="n2",role="node",instance="b"}', values: 1 1 1}
    alert_rule_test:
      - {eval_time: 1m, alertname: Md99MemberDown}
      - eval_time: 2m
        alertname: Md99MemberDown
        exp_alerts:
          - exp_labels: {cluster: c, node: n1, role: node, severity: warning}
            exp_annotations: {summary: "The leader does not hear n1. Start it, or check its network."}

  - name: only a cluster without any leader has no quorum
    interval: 1m
    input_series:
      - {series: 'md99_member_is_leader{cluster="lost",node="n1"}', values: 0x20}
      - {series: 'md99_cluster_health{cluster="lost",instance="a"}', values: 3x20}
      - {series: 'md99_member_is_leader{cluster="split",node="n1"}', values: 0x20}
      - {series: 'md99_member_is_leader{cluster="split",node="n2"}', values: 1x20}
      - {series: 'md99_cluster_health{cluster="split",instance="a"}', values: 3x20}
      - {series: 'md99_cluster_health{cluster="split",instance="b"}', values: 1x20}
      - {series: 'md99_member_is_leader{node="awaiting-init"}', values: 0x20}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="Md99NoQuorum",cluster="lost"}', value: 1}
          - {labels: '{alertname="Md99Degraded",cluster="split"}', value: 1}

  - name: daemons
    interval: 1m
    input_series:
      - {series: 'md99_cluster_survivable_failures{cluster="bad",scope="storage_host"}', values: 1 0x70}
      - {series: 'md99_cluster_survivable_failures{cluster="one-host",scope="storage_host"}', values: 0x70}
      - {series: 'md99_cluster_gateway_up{cluster="bad",gateway="g"}', values: 0x70}
      - {series: 'md99_cluster_gateway_up{cluster="good",gateway="g"}', values: 1x70}
      - {series: 'up{job="md99",cluster="bad"}', values: 0x70}
      - {series: 'up{job="other",cluster="good"}', values: 0x70}
      - {series: 'md99_data_path_unresponsive{cluster="bad",daemon="n"}', values: 1x70}
      - {series: 'md99_data_path_unresponsive{cluster="good",daemon="n"}', values: 0x70}
      - {series: 'md99_certificate_expiry_timestamp_seconds{cluster="bad",daemon="n"}', values: 7000000x70}
      - {series: 'md99_certificate_expiry_timestamp_seconds{cluster="good",daemon="n"}', values: 8000000x70}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="Md99NoFailureSurvivable",cluster="bad"}', value: 1}
          - {labels: '{alertname="Md99GatewayDown",cluster="bad"}', value: 1}
          - {labels: '{alertname="Md99ScrapeFailing",cluster="bad"}', value: 1}
          - {labels: '{alertname="Md99DataPathUnresponsive",cluster="bad"}', value: 1}
          - {labels: '{alertname="Md99CertificateExpiring",cluster="bad"}', value: 1}

  - name: volumes
    interval: 1m
    input_series:
      - {series: 'md99_volume_replicas{volume="bad"}', values: 3x40}
      - {series: 'md99_volume_replicas_in_sync{volume="bad"}', values: 1x40}
      - {series: 'md99_volume_replicas{volume="two-left"}', values: 3x40}
      - {series: 'md99_volume_replicas_in_sync{volume="two-left"}', values: 2x40}
      - {series: 'md99_volume_replicas{volume="unreplicated"}', values: 1x40}
      - {series: 'md99_volume_replicas_in_sync{volume="unreplicated"}', values: 1x40}
      - {series: 'md99_volume_serving{volume="bad"}', values: 0x40}
      - {series: 'md99_volume_serving{volume="good"}', values: 1x40}
      - {series: 'md99_volume_current_stall_seconds{volume="bad"}', values: 0+60x40}
      - {series: 'md99_volume_current_stall_seconds{volume="good"}', values: 2x40}
      - {series: 'md99_volume_errors_total{volume="bad",op="write"}', values: 0+1x40}
      - {series: 'md99_volume_errors_total{volume="good",op="write"}', values: 0 7x40}
      - {series: 'md99_volume_unrepaired_blocks{volume="bad"}', values: 2x40}
      - {series: 'md99_volume_unrepaired_blocks{volume="good"}', values: 0x40}
      - {series: 'md99_volume_limit_utilization_ratio{volume="bad"}', values: 1x40}
      - {series: 'md99_volume_limit_utilization_ratio{volume="good"}', values: 0.5x40}
    promql_expr_test:
      - expr: count by (alertname, volume) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="Md99VolumeDegraded",volume="two-left"}', value: 1}
          - {labels: '{alertname="Md99VolumeDegraded",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeLastReplica",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeNotServing",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeStalled",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeErrors",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99UnrepairedBlocks",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeAtLimit",volume="bad"}', value: 1}

  - name: pools
    interval: 1m
    input_series:
      - {series: 'md99_pool_capacity_bytes{pool="good"}', values: 100x20}
      - {series: 'md99_pool_free_bytes{pool="good"}', values: 50x20}
      - {series: 'md99_pool_capacity_bytes{pool="filling"}', values: 100x20}
      - {series: 'md99_pool_free_bytes{pool="filling"}', values: 10x20}
      - {series: 'md99_pool_capacity_bytes{pool="bad"}', values: 100x20}
      - {series: 'md99_pool_free_bytes{pool="bad"}', values: 2x20}
      - {series: 'md99_pool_problems{pool="good"}', values: 0x20}
      - {series: 'md99_pool_problems{pool="bad"}', values: 1x20}
      - {series: 'md99_disk_finding{pool="bad",code="disk-worn"}', values: 1x20}
      - {series: 'md99_pool_disk_errors_total{pool="good"}', values: 0x20}
      - {series: 'md99_pool_disk_errors_total{pool="bad"}', values: 0 1x20}
      - {series: 'md99_replica_checksum_errors_total{pool="good"}', values: 0x20}
      - {series: 'md99_replica_checksum_errors_total{pool="bad"}', values: 0 1x20}
      - {series: 'md99_pool_disk_latency_seconds_count{pool="good"}', values: 0+100x20}
      - {series: 'md99_pool_disk_latency_seconds_sum{pool="good"}', values: 0+1x20}
      - {series: 'md99_pool_disk_latency_seconds_count{pool="bad"}', values: 0+100x20}
      - {series: 'md99_pool_disk_latency_seconds_sum{pool="bad"}', values: 0+50x20}
    promql_expr_test:
      - expr: count by (alertname, pool) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="Md99PoolNearlyFull",pool="filling"}', value: 1}
          - {labels: '{alertname="Md99PoolNearlyFull",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99PoolFull",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99PoolProblem",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99DiskUnhealthy",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99DiskErrors",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99ChecksumErrors",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99DiskSlow",pool="bad"}', value: 1}

  - name: a node that stops resolves no alert about its disks, and revives none
    interval: 1m
    input_series:
      - {series: 'up{instance="a"}', values: 1x5 0x20}
      - {series: 'md99_pool_problems{instance="a",pool="bad"}', values: 1x5 stale}
      - {series: 'md99_pool_problems{instance="a",pool="repaired"}', values: 1 1 1 0 0 0 stale}
      - {series: 'md99_disk_finding{instance="a",pool="bad"}', values: 1x5 stale}
      - {series: 'md99_disk_finding{instance="a",pool="repaired"}', values: 1 1 1 stale}
    promql_expr_test:
      - expr: count by (alertname, pool) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="Md99PoolProblem",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99DiskUnhealthy",pool="bad"}', value: 1}

  - name: an overprovisioned pool is judged by its physical size
    interval: 1m
    input_series:
      - {series: 'md99_pool_capacity_bytes{pool="empty"}', values: 5000x20}
      - {series: 'md99_pool_physical_bytes{pool="empty"}', values: 100x20}
      - {series: 'md99_pool_free_bytes{pool="empty"}', values: 100x20}
      - {series: 'md99_pool_capacity_bytes{pool="filling"}', values: 5000x20}
      - {series: 'md99_pool_physical_bytes{pool="filling"}', values: 100x20}
      - {series: 'md99_pool_free_bytes{pool="filling"}', values: 10x20}
    promql_expr_test:
      - expr: count by (alertname, pool) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="Md99PoolNearlyFull",pool="filling"}', value: 1}

  - name: a fault of a host is reported once it has lasted
    interval: 1m
    input_series:
      - {series: 'md99_cluster_host_problem{daemon="bad",code="state-disk-nearly-full"}', values: 1x20}
      - {series: 'md99_cluster_host_problem{daemon="good",code="clock-skew"}', values: 1 1 stale}
    promql_expr_test:
      - expr: count by (alertname, daemon) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="Md99HostProblem",daemon="bad"}', value: 1}

  - name: snapshots
    interval: 1m
    input_series:
      - {series: 'md99_pool_free_bytes{pool="bad"}', values: 10x20}
      - {series: 'md99_pool_snapshot_reserve_bytes{pool="bad"}', values: 15x20}
      - {series: 'md99_pool_free_bytes{pool="good"}', values: 50x20}
      - {series: 'md99_pool_snapshot_reserve_bytes{pool="good"}', values: 15x20}
      - {series: 'md99_pool_free_bytes{pool="no-snapshots"}', values: 0x20}
      - {series: 'md99_pool_snapshot_reserve_bytes{pool="no-snapshots"}', values: 0x20}
      - {series: 'md99_replica_snapshot_area_full{volume="bad",node="n1"}', values: 1x20}
      - {series: 'md99_replica_snapshot_area_full{volume="bad",node="n2"}', values: 0x20}
      - {series: 'md99_replica_snapshot_area_full{volume="good",node="n1"}', values: 0x20}
      - {series: 'md99_volume_schedule_missed{volume="bad"}', values: 1x20}
      - {series: 'md99_volume_schedule_missed{volume="good"}', values: 0 1 0x20}
      - {series: 'md99_volume_snapshots_damaged{volume="bad"}', values: 2x20}
      - {series: 'md99_volume_origin_damaged{volume="bad"}', values: 0x20}
      - {series: 'md99_volume_snapshots_damaged{volume="clone"}', values: 0x20}
      - {series: 'md99_volume_origin_damaged{volume="clone"}', values: 1x20}
      - {series: 'md99_volume_snapshots_damaged{volume="good"}', values: 0x20}
      - {series: 'md99_volume_origin_damaged{volume="good"}', values: 0x20}
      - {series: 'md99_volume_snapshot_pending{volume="bad"}', values: 1x20}
      - {series: 'md99_volume_snapshot_pending{volume="good"}', values: 0 1 0x20}
    promql_expr_test:
      - expr: count by (alertname, pool, volume) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="Md99SnapshotSpaceLow",pool="bad"}', value: 1}
          - {labels: '{alertname="Md99SnapshotSpaceFull",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99ScheduleMissed",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99SnapshotDamaged",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99SnapshotDamaged",volume="clone"}', value: 1}
          - {labels: '{alertname="Md99SnapshotPending",volume="bad"}', value: 1}

  - name: backups and standbys
    interval: 1m
    input_series:
      - {series: 'md99_volume_backup_failing{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_backup_failing{volume="good"}', values: 0 1 1 0x30}
      - {series: 'md99_volume_backup_late{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_backup_late{volume="good"}', values: 0x30}
      - {series: 'md99_volume_superseded{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_superseded{volume="good"}', values: 0x30}
      - {series: 'md99_volume_restore_stalled{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_restore_stalled{volume="good"}', values: 0x30}
      - {series: 'md99_volume_standby_failing{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_standby_failing{volume="good"}', values: 0x30}
      - {series: 'md99_volume_standby_lag_seconds{volume="bad"}', values: 100000x30}
      - {series: 'md99_volume_standby_lag_seconds{volume="good"}', values: 86400x30}
      - {series: 'md99_volume_standby_lag_seconds{volume="strict"}', values: 700x30}
      - {series: 'md99_volume_standby_max_lag_seconds{volume="strict"}', values: 600x30}
      - {series: 'md99_volume_standby_lag_seconds{volume="weekly"}', values: 100000x30}
      - {series: 'md99_volume_standby_max_lag_seconds{volume="weekly"}', values: 700000x30}
      - {series: 'md99_repository_damaged_backups{repository="bad"}', values: 2x30}
      - {series: 'md99_repository_damaged_backups{repository="good"}', values: 0x30}
      - {series: 'md99_repository_backup_pruning_failing{repository="bad"}', values: 1x30}
      - {series: 'md99_repository_backup_pruning_failing{repository="good"}', values: 0x30}
      - {series: 'md99_repository_backup_verification_failing{repository="bad"}', values: 1x30}
      - {series: 'md99_repository_backup_verification_failing{repository="good"}', values: 0 1 1 0x30}
      - {series: 'md99_volume_restore_drill_failing{volume="bad"}', values: 1x30}
      - {series: 'md99_volume_restore_drill_failing{volume="good"}', values: 0x30}
      - {series: 'md99_volume_last_proven_restorable_timestamp_seconds{volume="bad"}', values: -4000000+0x30}
      - {series: 'md99_volume_last_proven_restorable_timestamp_seconds{volume="good"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname, volume) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="Md99BackupFailing",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99BackupLate",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99VolumeSuperseded",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99RestoreStalled",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99StandbyFailing",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99StandbyLagging",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99StandbyLagging",volume="strict"}', value: 1}
          - {labels: '{alertname="Md99BackupDamaged"}', value: 1}
          - {labels: '{alertname="Md99PruningFailing"}', value: 1}
          - {labels: '{alertname="Md99VerificationFailing"}', value: 1}
          - {labels: '{alertname="Md99RestoreDrillFailing",volume="bad"}', value: 1}
          - {labels: '{alertname="Md99BackupUnproven",volume="bad"}', value: 1}

  - name: a share that stays down or fills raises an alert, and a failover does not
    interval: 1m
    input_series:
      - {series: 'md99_share_served{volume="down"}', values: 0x10}
      - {series: 'md99_share_served{volume="good"}', values: 1x9 0}
      - {series: 'md99_share_size_bytes{volume="full"}', values: 100x10}
      - {series: 'md99_share_used_bytes{volume="full"}', values: 96x10}
      - {series: 'md99_share_size_bytes{volume="good"}', values: 100x10}
      - {series: 'md99_share_used_bytes{volume="good"}', values: 90x10}
    promql_expr_test:
      - expr: count by (alertname, volume) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="Md99ShareNotServed",volume="down"}', value: 1}
          - {labels: '{alertname="Md99ShareNearlyFull",volume="full"}', value: 1}
