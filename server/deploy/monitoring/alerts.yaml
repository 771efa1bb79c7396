# Prometheus alert rules for Strandline. See docs/server/monitoring.md.
#
# They assume one scrape job per cluster, whose name starts with "strandline". Conditions of the whole cluster are
# aggregated by job, so each fires once although every node reports it.
groups:
  - name: strandline-availability
    rules:
      - alert: StrandlineUnreachable
        expr: up{job=~"strandline.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check the process and the password."
      - alert: StrandlineNodeDown
        # At least half of the nodes must agree, so one isolated node does not accuse all others.
        expr: avg by (job, node) (strandline_node_up) <= 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is down. Restart it or replace it."
      - alert: StrandlineNoLeader
        expr: max by (job, group) (strandline_group_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has no leader and refuses writes. Start a majority of its nodes."
      - alert: StrandlineExecutorStalled
        expr: strandline_executor_stalled == 1
        labels: {severity: critical}
        annotations:
          summary: "One request holds up the writes of group {{ $labels.group }}. Send SCRIPT KILL to its leader."
      - alert: StrandlineFrequentElections
        expr: max by (job, group) (changes(strandline_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} keeps electing leaders. Check the network, or raise election-ms."
      - alert: StrandlineReplicaLagging
        expr: >
          max by (job, group, node) (strandline_replica_lag_bytes) > 16 * 1024 * 1024
          and on (job, node) avg by (job, node) (strandline_node_up) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} lags in group {{ $labels.group }}. Check its disk and network."
      - alert: StrandlineSnapshotFailing
        expr: strandline_snapshot_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot install a snapshot of group {{ $labels.group }}. Its status says why."
      - alert: StrandlineSettingsDiffer
        expr: max by (job) (strandline_settings_differing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A setting differs between the nodes. strandline cluster status names it."
      - alert: StrandlineCheckFailed
        expr: strandline_check_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails the check {{ $labels.check }}. Its status says what to do."
      - alert: StrandlineCopiesMissing
        expr: min by (job, group) (strandline_group_copies - strandline_group_copies_wanted) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} has fewer copies than it should. Add a node."
      - alert: StrandlinePrimaryUnreachable
        expr: strandline_replicaof_link_up{role="primary"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives no entries from its primary {{ $labels.address }}."

  - name: strandline-storage
    rules:
      - alert: StrandlineDiskFilling
        expr: strandline_disk_free_bytes < 0.25 * strandline_disk_size_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is 75% full. Add nodes, and see strandline cluster spread."
      - alert: StrandlineSpreadStalled
        expr: max by (job) (strandline_spread_stalled) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A spread or a gather does not end. strandline cluster status says how to go on."
      - alert: StrandlineDiskLow
        expr: strandline_disk_free_bytes < 0.1 * strandline_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than a tenth of the disk of {{ $labels.instance }} is free."
      - alert: StrandlineDiskFull
        expr: max by (job, instance) (strandline_disk_full) == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. Writes resume when you free space."
      - alert: StrandlineStorageFailed
        expr: max by (job, instance) (strandline_storage_failed) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A storage error has stopped a replica on {{ $labels.instance }}. Check its log and disk."
      - alert: StrandlineCorruption
        expr: max by (job, instance) (strandline_corrupt == 1 or increase(strandline_repairs_total[1h]) > 0) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt data. Check its disk, even if the data was repaired."
      - alert: StrandlineSlowDisk
        expr: >
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(strandline_wal_sync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take over 250 ms. Check the disk with strandline doctor."
      - alert: StrandlineBackupFailing
        expr: max by (job) (strandline_backup_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Backups fail. Check that the target is reachable and has space."
      - alert: StrandlineBackupGap
        expr: max by (job) (strandline_backup_gap) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The log archive has a gap. New writes cannot be restored until a backup succeeds."
      - alert: StrandlineBackupOld
        # Adjust the age to backup-every.
        expr: time() - max by (job) (strandline_backup_last_success_timestamp_seconds != 0) > 2 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is over two days old."
      - alert: StrandlineBacklogStalled
        expr: strandline_backlog_stalled == 1
        labels: {severity: warning}
        annotations:
          summary: "Backlog {{ $labels.backlog }} is stalled on {{ $labels.instance }}. Check its log and disk."

  - name: strandline-clients
    rules:
      - alert: StrandlineOverloaded
        expr: rate(strandline_throttled_commands_total{reason="overload"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is shedding load. Reduce the load, set rate limits, or add nodes."
      - alert: StrandlineExecutorBusy
        expr: max by (job, group) (avg_over_time(strandline_executor_busy_ratio[5m])) > 0.6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} will soon need more than one core. See strandline cluster spread."
      - alert: StrandlineSlowCommands
        expr: rate(strandline_slow_commands_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} executes many slow commands. SLOWLOG GET lists them."
      - alert: StrandlineNearConnectionLimit
        expr: strandline_connections > 0.9 * strandline_connections_max
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to maxclients. Look for a connection leak."
      - alert: StrandlineLoginsFailing
        expr: increase(strandline_failed_logins_total[5m]) > 50
        labels: {severity: warning}
        annotations:
          summary: "Many logins fail on {{ $labels.instance }}. Its log and ACL LOG name the clients."
      - alert: StrandlineCertificateExpiring
        expr: strandline_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.path }} on {{ $labels.instance }} expires within 14 days. Replace the file."
      - alert: StrandlineClockWrong
        expr: strandline_clock_error_seconds != 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the cluster's time. Check its time service."
      - alert: StrandlineAlertsDropped
        expr: increase(strandline_alerts_total{result="dropped"}[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot deliver its own alerts. Run strandline notify test there."
