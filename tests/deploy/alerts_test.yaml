# For `promtool test rules`. Each alert fires for its cause, and for nothing else.
rule_files: [../../deploy/monitoring/alerts.yaml]
tests:
  - name: a healthy cluster, with an election and another program that is down
    interval: 1m
    input_series:
      - {series: 'up{job="nokv", instance="a"}', values: 1x180}
      - {series: 'up{job="web", instance="w"}', values: 0x180}
      - {series: 'nokv_raft_leader{job="nokv", instance="a"}', values: 1x178 0 0}
      - {series: 'nokv_raft_leader{job="nokv", instance="b"}', values: 0x180}
      - {series: 'nokv_raft_leader{job="nokv", instance="c"}', values: 0x179 1}
      - {series: 'nokv_shard_ready{job="nokv", instance="a", shard="0"}', values: 1x177 0 0 0}
      - {series: 'nokv_raft_peer_lag_entries{job="nokv", instance="a", peer="2"}', values: 300x180}
      - {series: 'nokv_disk_free_bytes{job="nokv", instance="a"}', values: 3e9x180}
      - {series: 'nokv_disk_low{job="nokv", instance="a"}', values: 0x180}
      - {series: 'nokv_bucket_failing{job="nokv", instance="a"}', values: 0x180}
      - {series: 'nokv_raft_commit_seconds_count{job="nokv", instance="a"}', values: 0+10x180}
      - {series: 'nokv_raft_commit_seconds_sum{job="nokv", instance="a"}', values: 0x174 90x5}
      - {series: 'nokv_mount_store_failures_total{job="nokv", instance="m"}', values: 0+5x180}
      - {series: 'nokv_backup_lag_seconds{job="nokv", instance="a"}', values: 2x180}
      - {series: 'nokv_backup_failing{job="nokv", instance="a"}', values: 0x180}
      - {series: 'nokv_backup_copies{job="nokv", instance="a"}', values: 0x150 1x29}
      - {series: 'nokv_backup_last_seconds{job="nokv", instance="a"}', values: -86400x180}
      - {series: 'nokv_tls_expires_seconds{job="nokv", instance="a"}', values: 3e6x180}
      - {series: 'nokv_mount_errors_total{job="nokv", instance="m", errno="ENOENT"}', values: 0+9x180}
      - {series: 'nokv_mount_errors_total{job="nokv", instance="m", errno="EIO"}', values: 4x160 _x10 4x9}
      - {series: 'nokv_mount_oldest_request_seconds{job="nokv", instance="m"}', values: 2x180}
      - {series: 'nokv_mount_write_back_failed{job="nokv", instance="m"}', values: 0x180}
      - {series: 'nokv_mount_restarts_total{job="nokv", instance="m"}', values: 1x180}
      - {series: 'nokv_csi_mount_up{job="nokv", instance="m", volume="v"}', values: 1x179 0}
      - {series: 'nokv_csi_incomplete_time_seconds{job="nokv", instance="m", volume="v"}', values: 60x180}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3h, exp_samples: []}

  - name: nothing is scraped
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="NoKVTargetDown"}', value: 1}
          - {labels: '{alertname="NoKVNoLeader"}', value: 1}

  - name: outages beside a healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="nokv", instance="a"}', values: 1x20}
      - {series: 'nokv_raft_leader{job="nokv", instance="a"}', values: 1x20}
      - {series: 'nokv_raft_leader{job="nokv", instance="b", shard="1"}', values: 1x4 stale}
      - {series: 'up{job="nokv-pods", instance="m"}', values: 1x20}
      - {series: 'nokv_raft_leader{job="nokv-pods", instance="a"}', values: 1x4 stale}
      - {series: 'up{job="nokv-unseen", instance="a"}', values: 0x20}
      - {series: 'up{job="nokv-mounts", instance="m"}', values: 1x4 0x15}
      - {series: 'nokv_mount_open_files{job="nokv-mounts", instance="m"}', values: 1x4 stale}
    promql_expr_test:
      - expr: count by (job, shard) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job="nokv", shard="1"}', value: 1}
          - {labels: '{job="nokv-pods"}', value: 1}
          - {labels: '{job="nokv-unseen"}', value: 1}

  - name: faults outlast their targets, unless those return without them
    interval: 1m
    input_series:
      - {series: 'up{job="nokv", instance="a"}', values: 1x40 0x29}
      - {series: 'nokv_disk_free_bytes{job="nokv", instance="a"}', values: 4e8x40 stale}
      - {series: 'nokv_disk_low{job="nokv", instance="a"}', values: 1x40 stale}
      - {series: 'nokv_bucket_failing{job="nokv", instance="a"}', values: 1x40 stale}
      - {series: 'nokv_backup_lag_seconds{job="nokv", instance="a"}', values: 90x40 stale}
      - {series: 'nokv_backup_failing{job="nokv", instance="a"}', values: 1x40 stale}
      - {series: 'nokv_backup_copies{job="nokv", instance="a"}', values: 1x40 stale}
      - {series: 'nokv_backup_last_seconds{job="nokv", instance="a"}', values: -180000x40 stale}
      - {series: 'nokv_tls_expires_seconds{job="nokv", instance="a"}', values: 2e6x40 stale}
      - {series: 'nokv_csi_mount_up{job="nokv", instance="a", volume="v"}', values: 1x40 stale}
      - {series: 'nokv_mount_write_back_failed{job="nokv", instance="pod"}', values: 1x40 stale}
      - {series: 'nokv_mount_errors_total{job="nokv", instance="m", errno="EIO"}', values: _x65 1 stale}
      - {series: 'up{job="nokv", instance="back"}', values: 1x40 0x9 1x19}
      - {series: 'nokv_mount_write_back_failed{job="nokv", instance="back"}', values: 1x40 stale}
      - {series: 'nokv_csi_mount_up{job="nokv", instance="back", volume="w"}', values: 0x40 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="NoKVTargetDown"}', value: 1}
          - {labels: '{alertname="NoKVNoLeader"}', value: 1}
          - {labels: '{alertname="NoKVDiskLow"}', value: 1}
          - {labels: '{alertname="NoKVDiskFull"}', value: 1}
          - {labels: '{alertname="NoKVBucketFailing"}', value: 1}
          - {labels: '{alertname="NoKVBackupBehind"}', value: 1}
          - {labels: '{alertname="NoKVBackupFailing"}', value: 1}
          - {labels: '{alertname="NoKVCollectionHeld"}', value: 1}
          - {labels: '{alertname="NoKVBackupOld"}', value: 1}
          - {labels: '{alertname="NoKVCertificateExpires"}', value: 1}
          - {labels: '{alertname="NoKVMountErrors"}', value: 1}
          - {labels: '{alertname="NoKVMountLostChanges"}', value: 1}
          - {labels: '{alertname="NoKVVolumeDown"}', value: 1}

  - name: only a mount notices that the bucket has failed two minutes ago
    interval: 15s
    input_series:
      - {series: 'nokv_raft_leader{job="nokv", instance="a"}', values: 1x30}
      - {series: 'nokv_mount_store_failures_total{job="nokv", instance="m"}', values: 0x19 3+3x12}
      - {series: 'nokv_mount_oldest_request_seconds{job="nokv", instance="m"}', values: 0x19 15+15x12}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="NoKVBucketDown"}', value: 1}]

  - name: every fault at once
    interval: 1m
    input_series:
      - {series: 'up{job="nokv", instance="a"}', values: 1x90}
      - {series: 'up{job="nokv", instance="c"}', values: 0x90}
      - {series: 'nokv_raft_leader{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_raft_leader{job="nokv", instance="a", shard="1"}', values: 0x90}
      - {series: 'nokv_shard_ready{job="nokv", instance="a", shard="1"}', values: 0x90}
      - {series: 'nokv_raft_peer_lag_entries{job="nokv", instance="a", peer="3"}', values: 0+500x90}
      - {series: 'nokv_raft_peer_connected{job="nokv", instance="a", peer="3"}', values: 0x90}
      - {series: 'nokv_disk_free_bytes{job="nokv", instance="a"}', values: 4e8x90}
      - {series: 'nokv_disk_free_bytes{job="nokv", instance="a", shard="1"}', values: 4e8x90}
      - {series: 'nokv_disk_low{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_bucket_failing{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_raft_commit_seconds_count{job="nokv", instance="a"}', values: 0+60x90}
      - {series: 'nokv_raft_commit_seconds_sum{job="nokv", instance="a"}', values: 0+60x90}
      - {series: 'nokv_backup_lag_seconds{job="nokv", instance="a"}', values: 0+60x90}
      - {series: 'nokv_backup_failing{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_backup_copies{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_backup_last_seconds{job="nokv", instance="a"}', values: -180000x90}
      - {series: 'nokv_state_repaired_seconds{job="nokv", instance="a"}', values: 60x90}
      - {series: 'nokv_state_damaged{job="nokv", instance="serves"}', values: 1x90}
      - {series: 'nokv_state_quarantined{job="nokv", instance="serves"}', values: 0x90}
      - {series: 'nokv_state_damaged_again{job="nokv", instance="serves"}', values: 0x90}
      - {series: 'nokv_state_damaged{job="nokv", instance="again"}', values: 1x90}
      - {series: 'nokv_state_quarantined{job="nokv", instance="again"}', values: 1x90}
      - {series: 'nokv_state_damaged_again{job="nokv", instance="again"}', values: 1x90}
      - {series: 'nokv_state_damaged{job="nokv", instance="heals"}', values: 1x90}
      - {series: 'nokv_state_quarantined{job="nokv", instance="heals"}', values: 1x90}
      - {series: 'nokv_state_damaged_again{job="nokv", instance="heals"}', values: 0x90}
      - {series: 'nokv_state_tie{job="nokv", instance="a"}', values: 1x90}
      - {series: 'nokv_deletions_wait_seconds{job="nokv", instance="a"}', values: 86000+60x90}
      - {series: 'nokv_tls_expires_seconds{job="nokv", instance="a"}', values: 2e6x90}
      - {series: 'nokv_tls_client_expires_seconds{job="nokv", instance="a", client="x"}', values: 2e6x90}
      - {series: 'nokv_tls_client_expires_seconds{job="nokv", instance="a", client="y"}', values: 3e6x90}
      - {series: 'nokv_mount_errors_total{job="nokv", instance="first", errno="EIO"}', values: _x85 1x5}
      - {series: 'nokv_mount_errors_total{job="nokv", instance="again", errno="EIO"}', values: 1x85 2x4}
      - {series: 'nokv_mount_oldest_request_seconds{job="nokv", instance="m"}', values: 0x87 30 90 150}
      - {series: 'nokv_mount_write_back_failed{job="nokv", instance="m"}', values: 1x90}
      - {series: 'nokv_mount_restarts_total{job="nokv", instance="m"}', values: 0x85 1x4}
      - {series: 'nokv_csi_mount_up{job="nokv", instance="m", volume="v"}', values: 0x90}
      - {series: 'nokv_csi_mount_restarts_total{job="nokv", instance="m", volume="v"}', values: 0x85 1x4}
      - {series: 'nokv_csi_incomplete_time_seconds{job="nokv", instance="m", volume="v"}', values: 0x85 5100x4}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="NoKVTargetDown"}', value: 1}
          - {labels: '{alertname="NoKVNoLeader"}', value: 1}
          - {labels: '{alertname="NoKVNodeNotReady"}', value: 1}
          - {labels: '{alertname="NoKVNodeMissing"}', value: 1}
          - {labels: '{alertname="NoKVNodeLags"}', value: 1}
          - {labels: '{alertname="NoKVBucketDown"}', value: 1}
          - {labels: '{alertname="NoKVCommitsSlow"}', value: 1}
          - {labels: '{alertname="NoKVDiskLow"}', value: 1}
          - {labels: '{alertname="NoKVDiskFull"}', value: 1}
          - {labels: '{alertname="NoKVBucketFailing"}', value: 1}
          - {labels: '{alertname="NoKVBackupBehind"}', value: 1}
          - {labels: '{alertname="NoKVBackupFailing"}', value: 1}
          - {labels: '{alertname="NoKVCollectionHeld"}', value: 1}
          - {labels: '{alertname="NoKVBackupOld"}', value: 1}
          - {labels: '{alertname="NoKVCertificateExpires"}', value: 1}
          - {labels: '{alertname="NoKVClientCertificateExpires"}', value: 1}
          - {labels: '{alertname="NoKVMountErrors"}', value: 2}
          - {labels: '{alertname="NoKVMountCrashed"}', value: 2}
          - {labels: '{alertname="NoKVMountWaits"}', value: 1}
          - {labels: '{alertname="NoKVStateRepaired"}', value: 1}
          - {labels: '{alertname="NoKVStateDamaged"}', value: 2}
          - {labels: '{alertname="NoKVStateTie"}', value: 1}
          - {labels: '{alertname="NoKVDeletionsWait"}', value: 1}
          - {labels: '{alertname="NoKVMountLostChanges"}', value: 2}
          - {labels: '{alertname="NoKVVolumeDown"}', value: 1}
