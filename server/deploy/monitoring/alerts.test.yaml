# Run with: promtool test rules server/deploy/monitoring/alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 30s

tests:
  - name: a dead node fires once, is not also lagging, and resolves when it returns
    interval: 1m
    input_series:
      - {series: 'strandline_node_up{job="strandline", instance="a", node="3"}', values: 1 0x9 1x3}
      - {series: 'strandline_node_up{job="strandline", instance="b", node="3"}', values: 1 0x9 1x3}
      - {series: 'strandline_replica_lag_bytes{job="strandline", instance="a", group="1", node="3"}', values: 1e9x10 0x3}
    alert_rule_test:
      - alertname: StrandlineNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: strandline, node: "3", severity: warning}
            exp_annotations: {summary: Node 3 is down. Restart it or replace it.}
      - {alertname: StrandlineReplicaLagging, eval_time: 9m, exp_alerts: []}
      - {alertname: StrandlineNodeDown, eval_time: 12m, exp_alerts: []}

  - name: the view of one isolated node, a short election and a rate limit fire nothing
    interval: 30s
    input_series:
      - {series: 'strandline_node_up{job="strandline", instance="a", node="1"}', values: 1x20}
      - {series: 'strandline_node_up{job="strandline", instance="b", node="1"}', values: 1x20}
      - {series: 'strandline_node_up{job="strandline", instance="c", node="1"}', values: 0x20}
      - {series: 'strandline_group_has_leader{job="strandline", instance="a", group="1"}', values: 1x9 0 1x9}
      - {series: 'strandline_group_has_leader{job="strandline", instance="c", group="1"}', values: 0x20}
      - {series: 'strandline_raft_term{job="strandline", instance="a", group="1"}', values: 1x9 9x10}
      - {series: 'strandline_throttled_commands_total{job="strandline", instance="a", reason="limit"}', values: 0+9x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}

  - name: every rule fires on its condition
    interval: 30s
    input_series:
      - {series: 'up{job="strandline", instance="c"}', values: 0x40}
      - {series: 'strandline_node_up{job="strandline", instance="a", node="2"}', values: 1x40}
      - {series: 'strandline_node_up{job="strandline", instance="a", node="3"}', values: 0x40}
      - {series: 'strandline_group_has_leader{job="strandline", instance="a", group="1"}', values: 0x40}
      - {series: 'strandline_raft_term{job="strandline", instance="a", group="1"}', values: 1+1x40}
      - {series: 'strandline_replica_lag_bytes{job="strandline", instance="a", group="1", node="2"}', values: 1e9x40}
      - {series: 'strandline_replicaof_link_up{job="strandline", instance="a", role="primary"}', values: 0x40}
      - {series: 'strandline_group_copies{job="strandline", instance="a", group="1"}', values: 2x40}
      - {series: 'strandline_group_copies_wanted{job="strandline", instance="a", group="1"}', values: 3x40}
      - {series: 'strandline_disk_free_bytes{job="strandline", instance="a"}', values: 1x40}
      - {series: 'strandline_disk_size_bytes{job="strandline", instance="a"}', values: 100x40}
      - {series: 'strandline_slow_commands_total{job="strandline", instance="a"}', values: 0+90x40}
      - {series: 'strandline_backlog_stalled{job="strandline", instance="a", backlog="log"}', values: 1x40}
      - {series: 'strandline_executor_stalled{job="strandline", instance="a", group="1"}', values: 1x40}
      - {series: 'strandline_executor_busy_ratio{job="strandline", instance="a", group="1"}', values: 0.9x40}
      - {series: 'strandline_spread_stalled{job="strandline", instance="a"}', values: 1x40}
      - {series: 'strandline_disk_full{job="strandline", instance="a", group="1"}', values: 1x40}
      - {series: 'strandline_storage_failed{job="strandline", instance="a", group="1"}', values: 1x40}
      - {series: 'strandline_snapshot_failing{job="strandline", instance="a", group="1"}', values: 1x40}
      - {series: 'strandline_settings_differing{job="strandline", instance="a"}', values: 1x40}
      - {series: 'strandline_check_failed{job="strandline", instance="a", check="inodes"}', values: 1x40}
      - {series: 'strandline_repairs_total{job="strandline", instance="a", group="1"}', values: 0x9 1x30}
      - {series: 'strandline_wal_sync_duration_seconds_bucket{job="strandline", le="0.25"}', values: 0+1x40}
      - {series: 'strandline_wal_sync_duration_seconds_bucket{job="strandline", le="0.5"}', values: 0+9x40}
      - {series: 'strandline_wal_sync_duration_seconds_bucket{job="strandline", le="+Inf"}', values: 0+9x40}
      - {series: 'strandline_throttled_commands_total{job="strandline", reason="overload"}', values: 0+9x40}
      - {series: 'strandline_backup_failed{job="strandline", instance="a"}', values: 1x40}
      - {series: 'strandline_backup_gap{job="strandline", instance="a"}', values: 1x40}
      - {series: 'strandline_backup_last_success_timestamp_seconds{job="strandline"}', values: -200000x40}
      - {series: 'strandline_connections{job="strandline", instance="a"}', values: 9500x40}
      - {series: 'strandline_connections_max{job="strandline", instance="a"}', values: 10000x40}
      - {series: 'strandline_failed_logins_total{job="strandline", instance="a"}', values: 0+9x40}
      - {series: 'strandline_certificate_expiry_timestamp_seconds{job="strandline", path="a.pem"}', values: 86400x40}
      - {series: 'strandline_clock_error_seconds{job="strandline", instance="a"}', values: 120x40}
      - {series: 'strandline_alerts_total{job="strandline", instance="a", result="dropped"}', values: 0+1x40}
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 15m
        exp_samples: [{labels: "{}", value: 30}]
