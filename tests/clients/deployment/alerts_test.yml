# For `promtool test rules`. Each rule gets a faulty series (n1) and a healthy one (n2).
rule_files:
  - ../../../src/packaging/monitoring/alerts.yml

tests:
  - name: faulty nodes fire and healthy nodes do not
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'up{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'vault_core_unsealed{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'vault_core_unsealed{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'vault_core_active{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'vault_core_active{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'vault_autopilot_failure_tolerance{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'vault_autopilot_failure_tolerance{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'vault_raft_peers{job="holdfast-faulty", instance="n1"}', values: 3x20}
      - {series: 'vault_raft_peers{job="holdfast", instance="n2"}', values: 3x20}
      - {series: 'vault_autopilot_node_healthy{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'vault_autopilot_node_healthy{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'vault_raft_storage_stats_term{job="holdfast-faulty", instance="n1"}', values: 1+1x20}
      - {series: 'vault_raft_storage_stats_term{job="holdfast", instance="n2"}', values: 1x15 2x5}
      - {series: 'holdfast_standby_lag_ms{job="holdfast-faulty", instance="n1"}', values: 20000x20}
      - {series: 'holdfast_standby_lag_ms{job="holdfast", instance="n2"}', values: 100x20}
      - {series: 'holdfast_log_write_ms{job="holdfast-faulty", instance="n1", quantile="0.99"}', values: 200x20}
      - {series: 'holdfast_log_write_ms{job="holdfast", instance="n2", quantile="0.99"}', values: 5x20}
      - {series: 'holdfast_node_sick{job="holdfast-faulty", instance="n1", part="log"}', values: 1x20}
      - {series: 'holdfast_node_sick{job="holdfast", instance="n2", part="log"}', values: 0x18 1 0}
      - {series: 'holdfast_node_handovers{job="holdfast-faulty", instance="n1"}', values: 0x15 1x4}
      - {series: 'holdfast_node_handovers{job="holdfast", instance="n2"}', values: 3x20}
      - {series: 'holdfast_node_forwards_reads{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'holdfast_node_forwards_reads{job="holdfast", instance="n2"}', values: 0x18 1x1}
      - {series: 'holdfast_state_diverged{job="holdfast-faulty", instance="n1", reason="outvoted"}', values: 0x10 1 0x8}
      - {series: 'holdfast_state_diverged{job="holdfast", instance="n2", reason="outvoted"}', values: 0x20}
      - {series: 'holdfast_expire_unreadable_leases{job="holdfast-faulty", instance="n1"}', values: 5x20}
      - {series: 'holdfast_expire_unreadable_leases{job="holdfast", instance="n2"}', values: 0x18 5x1}
      - {series: 'holdfast_disk_free_bytes{job="holdfast-faulty", instance="n1"}', values: 2e9x20}
      - {series: 'holdfast_disk_free_bytes{job="holdfast", instance="n2"}', values: 2e9x20}
      - {series: 'holdfast_state_bytes{job="holdfast-faulty", instance="n1"}', values: 1e9x20}
      - {series: 'holdfast_state_bytes{job="holdfast", instance="n2"}', values: 1e6x20}
      - {series: 'holdfast_writes_refused{job="holdfast-faulty", instance="n1"}', values: 0+1x20}
      - {series: 'holdfast_writes_refused{job="holdfast", instance="n2"}', values: 7x20}
      - {series: 'holdfast_usage_tokens{job="holdfast-faulty", instance="n1", mount="auth/a/", role="r"}', values: 100 20000x19}
      - {series: 'holdfast_usage_tokens{job="holdfast", instance="n2", mount="auth/a/", role="large"}', values: 50000+100x20}
      - {series: 'holdfast_usage_tokens{job="holdfast", instance="n2", mount="auth/a/", role="small"}', values: 1+100x20}
      - {series: 'vault_quota_lease_count_counter{job="holdfast-faulty", instance="n1", name="q"}', values: 95x20}
      - {series: 'vault_quota_lease_count_counter{job="holdfast", instance="n2", name="q"}', values: 50x20}
      - {series: 'vault_quota_lease_count_max{job="holdfast-faulty", instance="n1", name="q"}', values: 100x20}
      - {series: 'vault_quota_lease_count_max{job="holdfast", instance="n2", name="q"}', values: 100x20}
      - {series: 'holdfast_scrub_flaws{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'holdfast_scrub_flaws{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_autosnapshots_consecutive_errors{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'holdfast_autosnapshots_consecutive_errors{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_autosnapshots_continuous_lag_seconds{job="holdfast-faulty", instance="n1"}', values: 90x20}
      - {series: 'holdfast_autosnapshots_continuous_lag_seconds{job="holdfast", instance="n2"}', values: 2x20}
      - {series: 'vault_autosnapshots_last_success_time{job="holdfast-faulty", instance="n1"}', values: -200000x20}
      - {series: 'vault_autosnapshots_last_success_time{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_autosnapshots_schedules{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'holdfast_autosnapshots_schedules{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_snapshot_last_save_time{job="holdfast-faulty", instance="n1"}', values: -200000x20}
      - {series: 'holdfast_snapshot_last_save_time{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'vault_expire_num_irrevocable_leases{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'vault_expire_num_irrevocable_leases{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_database_pending_rotations{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'holdfast_database_pending_rotations{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_pki_issuer_expiry_time{job="holdfast-faulty", instance="n1"}', values: 1e6x20}
      - {series: 'holdfast_pki_issuer_expiry_time{job="holdfast", instance="n2"}', values: 1e7x20}
      - {series: 'holdfast_pki_crl_expiry_time{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'holdfast_pki_crl_expiry_time{job="holdfast", instance="n2"}', values: 1e5x20}
      - {series: 'holdfast_core_drill{job="holdfast-faulty", instance="n1"}', values: 1x20}
      - {series: 'holdfast_core_drill{job="holdfast", instance="n2"}', values: 0x20}
      - {series: 'holdfast_core_clock_skew_seconds{job="holdfast-faulty", instance="n1"}', values: -9x20}
      - {series: 'holdfast_core_clock_skew_seconds{job="holdfast", instance="n2"}', values: 0.1x20}
      - {series: 'holdfast_dr_streaming{job="holdfast-faulty", instance="n1"}', values: 0x20}
      - {series: 'holdfast_dr_streaming{job="holdfast", instance="n2"}', values: 1x20}
      - {series: 'holdfast_dr_lag_seconds{job="holdfast-faulty", instance="n1"}', values: 90x20}
      - {series: 'holdfast_dr_lag_seconds{job="holdfast", instance="n2"}', values: 0.5x20}
      - {series: 'holdfast_storage_write_errors{job="holdfast-faulty", instance="n1"}', values: 0+1x20}
      - {series: 'holdfast_storage_write_errors{job="holdfast", instance="n2"}', values: 7x20}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastNodeDown", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastNodeSealed", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastNoActiveNode", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastNoFailureTolerance", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastMemberUnhealthy", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastFrequentElections", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastStandbyLagging", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastSlowDisk", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastNodeSick", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastSickLeader", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastStandbyForwardsReads", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastStateDiverged", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastLeasesUnreadable", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastDiskSpaceLow", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastWritesRejected", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastTokensGrowing", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastLeaseQuotaNearlyFull", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastCorruption", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastBackupFailing", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastBackupStale", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastArchiveLagging", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastNoBackups", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastRevocationsFailing", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastRotationPending", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastIssuerExpiring", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastCrlExpiring", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastDrillMode", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastClockSkew", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastReplicationStopped", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastReplicationLagging", job="holdfast-faulty"}', value: 1}
          - {labels: '{alertname="HoldfastDatabaseWritesFailing", job="holdfast-faulty"}', value: 1}

  - name: a cluster whose nodes are all unreachable has no active node
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="n1"}', values: 1x4 0x5}
      - {series: 'vault_core_active{job="holdfast", instance="n1"}', values: 1x4 stale}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HoldfastNodeDown", job="holdfast"}', value: 1}
          - {labels: '{alertname="HoldfastNoActiveNode", job="holdfast"}', value: 1}

  - name: a failover, a single node and other jobs do not fire
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="n1"}', values: 1x8 0 1}
      - {series: 'vault_core_active{job="holdfast", instance="n1"}', values: 1x8 0 0}
      - {series: 'vault_core_active{job="holdfast", instance="n2"}', values: 0x9 1}
      - {series: 'vault_autopilot_failure_tolerance{job="holdfast-single", instance="n1"}', values: 0x10}
      - {series: 'vault_raft_peers{job="holdfast-single", instance="n1"}', values: 1x10}
      - {series: 'up{job="vault", instance="n1"}', values: 0x10}
      - {series: 'vault_core_unsealed{job="vault", instance="n1"}', values: 0x10}
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []
