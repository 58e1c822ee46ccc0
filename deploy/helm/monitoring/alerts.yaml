# Alerts for Prometheus. Scrape the nodes and mounts of a cluster in one job with `nokv` in its name.
# A target that stops takes its series with it. So rules use its last value until it answers again.
groups:
  - name: nokv
    rules:
      - alert: NoKVTargetDown
        expr: up{job=~".*nokv.*"} == 0 or absent(up{job=~".*nokv.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus gets no metrics from {{ or $labels.instance "NoKV" }}.
          runbook_url: docs/guides/operations/alerts.md#nokvtargetdown

      # A pod that is gone is not a target any more, so only the leader misses it.
      - alert: NoKVNodeMissing
        expr: >-
          min by (job, peer) (nokv_raft_peer_connected{job=~".*nokv.*", shard=""}
          and on (job, instance, shard) nokv_raft_leader{job=~".*nokv.*"} == 1) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} cannot reach node {{ $labels.peer }}.
          runbook_url: docs/guides/operations/alerts.md#nokvtargetdown

      # No node that was seen today leads; or a whole job is down, unless it has only mounts or
      # gateways; or no job has a node.
      - alert: NoKVNoLeader
        expr: >-
          max by (job, shard) (nokv_raft_leader{job=~".*nokv.*"}
          or 0 * last_over_time(nokv_raft_leader{job=~".*nokv.*"}[1d])) == 0
          or (max by (job) (up{job=~".*nokv.*"}) == 0
          unless on (job) last_over_time(nokv_mount_open_files{job=~".*nokv.*"}[1d])
          unless on (job) last_over_time(nokv_gateway_read_bytes_total{job=~".*nokv.*"}[1d]))
          or on () absent(nokv_raft_leader{job=~".*nokv.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ or $labels.shard "0" }} of {{ or $labels.job "NoKV" }} has no leader.
          runbook_url: docs/guides/operations/alerts.md#nokvnoleader

      - alert: NoKVNodeNotReady
        expr: nokv_shard_ready{job=~".*nokv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not serve shard {{ $labels.shard }}."
          runbook_url: docs/guides/operations/alerts.md#nokvnodenotready

      - alert: NoKVNodeLags
        expr: max by (job, shard, peer) (nokv_raft_peer_lag_entries{job=~".*nokv.*"}) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} of {{ $labels.job }} lacks {{ $value }} entries of the log.
          runbook_url: docs/guides/operations/alerts.md#nokvnodelags

      - alert: NoKVDiskLow
        expr: >-
          (nokv_disk_free_bytes{job=~".*nokv.*", shard=""}
          or last_over_time(nokv_disk_free_bytes{job=~".*nokv.*", shard=""}[1h])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) < 2 * 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ humanize1024 $value }}B free."
          runbook_url: docs/guides/operations/alerts.md#nokvdisklow

      - alert: NoKVDiskFull
        expr: >-
          max by (job, instance) (nokv_disk_low{job=~".*nokv.*"}
          or last_over_time(nokv_disk_low{job=~".*nokv.*"}[1h])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is below its reserve of disk space."
          runbook_url: docs/guides/operations/alerts.md#nokvdisklow

      - alert: NoKVBucketFailing
        expr: >-
          max by (job, instance) (nokv_bucket_failing{job=~".*nokv.*"}
          or last_over_time(nokv_bucket_failing{job=~".*nokv.*"}[1h])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the object store."
          runbook_url: docs/guides/operations/alerts.md#nokvbucketfailing

      # Nodes retry for a minute before they report a failure. An idle one may not notice it, so mounts count too.
      - alert: NoKVBucketDown
        expr: >-
          max by (job) (nokv_bucket_failing{job=~".*nokv.*"} == 1
          and on (job, instance, shard) nokv_raft_leader{job=~".*nokv.*"} == 1)
          or max by (job) (increase(nokv_mount_store_failures_total{job=~".*nokv.*"}[2m]) > 1
          and nokv_mount_oldest_request_seconds{job=~".*nokv.*"} > 60)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The object store of {{ $labels.job }} fails, and programs wait for it.
          runbook_url: docs/guides/operations/alerts.md#nokvbucketfailing

      # The slow commits of a failover leave the window before the alert fires.
      - alert: NoKVCommitsSlow
        expr: >-
          max by (job, shard) (rate(nokv_raft_commit_seconds_sum{job=~".*nokv.*"}[3m])
          / rate(nokv_raft_commit_seconds_count{job=~".*nokv.*"}[3m])) > 0.5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A commit of {{ $labels.job }} takes {{ humanizeDuration $value }}.
          runbook_url: docs/guides/operations/alerts.md#nokvcommitsslow

      - alert: NoKVBackupBehind
        expr: >-
          (max by (job) (nokv_backup_lag_seconds{job=~".*nokv.*"})
          or max by (job) (last_over_time(nokv_backup_lag_seconds{job=~".*nokv.*"}[1h]))) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of {{ $labels.job }} is behind, and collection waits."
          runbook_url: docs/guides/operations/alerts.md#nokvbackupbehind

      - alert: NoKVBackupFailing
        expr: >-
          (max by (job) (nokv_backup_failing{job=~".*nokv.*"})
          or max by (job) (last_over_time(nokv_backup_failing{job=~".*nokv.*"}[1h]))) > 0
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of {{ $labels.job }} is damaged, or cannot be pruned."
          runbook_url: docs/guides/operations/alerts.md#nokvbackupfailing

      - alert: NoKVCollectionHeld
        expr: >-
          (max by (job) (nokv_backup_copies{job=~".*nokv.*"})
          or max by (job) (last_over_time(nokv_backup_copies{job=~".*nokv.*"}[1h]))) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} retains space, because a restored cluster uses its objects."
          runbook_url: docs/guides/operations/alerts.md#nokvcollectionheld

      - alert: NoKVStateRepaired
        expr: max by (job, instance, shard) (nokv_state_repaired_seconds{job=~".*nokv.*"}) > 0
        labels: {severity: warning}
        annotations:
          summary: The state of {{ $labels.instance }} was damaged, and the other nodes have repaired it.
          runbook_url: docs/guides/operations/alerts.md#nokvstaterepaired

      # Damage that no repair follows: the second one in a day, or one without a quarantine.
      - alert: NoKVStateDamaged
        expr: >-
          max by (job, instance, shard) (nokv_state_damaged_again{job=~".*nokv.*"}
          + nokv_state_damaged{job=~".*nokv.*"} - nokv_state_quarantined{job=~".*nokv.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The state of {{ $labels.instance }} is damaged, and only an operator can repair it.
          runbook_url: docs/guides/operations/alerts.md#nokvstatedamaged

      - alert: NoKVStateTie
        expr: max by (job, shard) (nokv_state_tie{job=~".*nokv.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The voters of {{ $labels.job }} have different states, and none has a majority.
          runbook_url: docs/guides/operations/alerts.md#nokvstatetie

      - alert: NoKVDeletionsWait
        expr: max by (job, shard) (nokv_deletions_wait_seconds{job=~".*nokv.*"}) >= 86400
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has deleted nothing for a day, because no second node confirms it."
          runbook_url: docs/guides/operations/alerts.md#nokvdeletionswait

      - alert: NoKVBackupOld
        expr: >-
          time() - (max by (job) (nokv_backup_last_seconds{job=~".*nokv.*"})
          or max by (job) (last_over_time(nokv_backup_last_seconds{job=~".*nokv.*"}[3d]))) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no backup of the last two days."
          runbook_url: docs/guides/operations/alerts.md#nokvbackupold

      - alert: NoKVCertificateExpires
        expr: >-
          (nokv_tls_expires_seconds{job=~".*nokv.*", shard=""}
          or last_over_time(nokv_tls_expires_seconds{job=~".*nokv.*", shard=""}[1d])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} is valid for less than 30 days.
          runbook_url: docs/guides/operations/alerts.md#nokvcertificateexpires

      - alert: NoKVClientCertificateExpires
        expr: >-
          min by (job, client) (nokv_tls_client_expires_seconds{job=~".*nokv.*"}
          or last_over_time(nokv_tls_client_expires_seconds{job=~".*nokv.*"}[1h])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of the client {{ $labels.client }} is valid for less than 30 days.
          runbook_url: docs/guides/operations/alerts.md#nokvcertificateexpires

      # The series of an errno begins with its first error, which increase() does not count.
      - alert: NoKVMountErrors
        expr: >-
          increase(nokv_mount_errors_total{job=~".*nokv.*", errno="EIO"}[15m]) > 0
          or (last_over_time(nokv_mount_errors_total{job=~".*nokv.*", errno="EIO"}[15m])
          unless last_over_time(nokv_mount_errors_total{job=~".*nokv.*", errno="EIO"}[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: Programs got EIO from {{ or $labels.volume "the mount" }} at {{ $labels.instance }}.
          runbook_url: docs/guides/operations/alerts.md#nokvmounterrors

      - alert: NoKVMountCrashed
        expr: >-
          increase(nokv_mount_restarts_total{job=~".*nokv.*"}[15m]) > 0
          or increase(nokv_csi_mount_restarts_total{job=~".*nokv.*"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The process of {{ or $labels.volume "the mount" }} at {{ $labels.instance }} crashed.
          runbook_url: docs/guides/operations/alerts.md#nokvmountcrashed

      - alert: NoKVMountWaits
        expr: nokv_mount_oldest_request_seconds{job=~".*nokv.*"} > 60
        labels: {severity: warning}
        annotations:
          summary: A program waits for {{ or $labels.volume "the mount" }} at {{ $labels.instance }}.
          runbook_url: docs/guides/operations/alerts.md#nokvmountwaits

      - alert: NoKVMountLostChanges
        expr: >-
          (nokv_mount_write_back_failed{job=~".*nokv.*"}
          or last_over_time(nokv_mount_write_back_failed{job=~".*nokv.*"}[1d])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) == 1
          or time() - (last_over_time(nokv_csi_incomplete_time_seconds{job=~".*nokv.*"}[1h]) > 0) < 3600
        labels: {severity: critical}
        annotations:
          summary: Write-back lost changes of {{ or $labels.volume "the mount" }} at {{ $labels.instance }}.
          runbook_url: docs/guides/operations/alerts.md#nokvmountlostchanges

      - alert: NoKVVolumeDown
        expr: >-
          (nokv_csi_mount_up{job=~".*nokv.*"}
          or last_over_time(nokv_csi_mount_up{job=~".*nokv.*"}[1h])
          unless on (job, instance) up{job=~".*nokv.*"} == 1) == 0
          or last_over_time(nokv_csi_mount_up{job=~".*nokv.*"}[1h])
          and on (job, instance) up{job=~".*nokv.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot mount {{ $labels.volume }}."
          runbook_url: docs/guides/operations/alerts.md#nokvvolumedown
