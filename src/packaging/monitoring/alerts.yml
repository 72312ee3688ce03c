# Prometheus alert rules. They expect one scrape job per cluster, with a name that
# starts with "holdfast". See docs/operating/monitoring.md.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNodeDown
        expr: up{job=~"holdfast.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: Check that the node runs and is unsealed, and that the scrape token is valid.

      - alert: HoldfastNodeSealed
        expr: vault_core_unsealed{job=~"holdfast.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is sealed."
          description: A sealed node neither votes nor replicates. Unseal it.

      - alert: HoldfastNoActiveNode
        expr: count by (job) (up{job=~"holdfast.*"}) unless on (job) vault_core_active == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no active node."
          description: Start and unseal a majority of the voters.

      - alert: HoldfastNoFailureTolerance
        expr: vault_autopilot_failure_tolerance{job=~"holdfast.*"} == 0 and on (job, instance) vault_raft_peers > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "One more voter failure loses the quorum of {{ $labels.job }}."
          description: Repair or replace the unhealthy voters, or add voters.

      - alert: HoldfastMemberUnhealthy
        expr: vault_autopilot_node_healthy{job=~"holdfast.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Autopilot reports {{ $labels.node_id }} as unhealthy."
          description: Run holdfast operator raft autopilot state for the reason.

      - alert: HoldfastFrequentElections
        expr: max by (job) (changes(vault_raft_storage_stats_term{job=~"holdfast.*"}[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} changed its term more than three times in 15 minutes."
          description: The Raft events in the nodes' logs give the reasons.

      - alert: HoldfastStandbyLagging
        expr: holdfast_standby_lag_ms{job=~"holdfast.*"} > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is more than 10 seconds behind the leader."
          description: Check its disk and its connection to the leader.

      - alert: HoldfastSlowDisk
        expr: holdfast_log_write_ms{job=~"holdfast.*", quantile="0.99"} > 100
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "WAL writes on {{ $labels.instance }} exceed 100 ms at the 99th percentile."
          description: Reduce other load on the disk, or use a faster one.

      - alert: HoldfastNodeSick
        expr: holdfast_node_sick{job=~"holdfast.*"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is slow or stuck in its part {{ $labels.part }}."
          description: Read its warnings in sys/health, and check or replace its disk. A joiner may still be loading its snapshot.

      - alert: HoldfastSickLeader
        expr: increase(holdfast_node_handovers{job=~"holdfast.*"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} gave up leadership because it was sick."
          description: Its log names the part that was slow or stuck. Check its disk.

      - alert: HoldfastStandbyForwardsReads
        expr: holdfast_node_forwards_reads{job=~"holdfast.*"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} leaves all reads to the active node."
          description: It is sick, behind or diverged. Read its warnings in sys/health.

      - alert: HoldfastStateDiverged
        expr: max_over_time(holdfast_state_diverged{job=~"holdfast.*"}[15m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "The state of {{ $labels.instance }} is or was {{ $labels.reason }}."
          description: Run holdfast operator raft verify, and check the node's memory. A disputed state needs a restore.

      - alert: HoldfastLeasesUnreadable
        expr: max_over_time(holdfast_expire_unreadable_leases{job=~"holdfast.*"}[2m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} cannot read some leases, so they do not expire."
          description: Start and unseal all members, and run holdfast operator raft lost-keys.

      - alert: HoldfastDiskSpaceLow
        expr: holdfast_disk_free_bytes{job=~"holdfast.*"} < 2^30 + holdfast_state_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GiB free beyond the size of a snapshot."
          description: Enlarge the disk before the node rejects writes.

      - alert: HoldfastWritesRejected
        expr: increase(holdfast_writes_refused{job=~"holdfast.*"}[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes."
          description: Check free disk space, memory_quota_bytes and the write load.

      - alert: HoldfastTokensGrowing
        expr: >-
          max by (job, mount, role) (holdfast_usage_tokens{job=~"holdfast.*"} > 10000)
          > 2 * min by (job, mount, role) (min_over_time(holdfast_usage_tokens[1d]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The tokens of {{ $labels.mount }} {{ $labels.role }} have more than doubled within a day."
          description: Run holdfast operator usage, make the client reuse its token, and set a lease-count quota.

      - alert: HoldfastLeaseQuotaNearlyFull
        expr: vault_quota_lease_count_counter{job=~"holdfast.*"} >= 0.9 * vault_quota_lease_count_max
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The lease-count quota {{ $labels.name }} is at least 90% full."
          description: Logins fail once it is full. Revoke unused tokens, or raise max_leases.

      - alert: HoldfastCorruption
        expr: holdfast_scrub_flaws{job=~"holdfast.*"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} detected corruption in its WAL or snapshots."
          description: Check the disk, and check in the log that the repair finished.

      - alert: HoldfastBackupFailing
        expr: holdfast_autosnapshots_consecutive_errors{job=~"holdfast.*"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The snapshot schedule {{ $labels.snapshot_config_name }} is failing."
          description: Read its status under sys/storage/raft/snapshot-auto/status for the error.

      - alert: HoldfastBackupStale
        expr: time() - vault_autosnapshots_last_success_time{job=~"holdfast.*"} > 48 * 3600
        labels:
          severity: critical
        annotations:
          summary: "The snapshot schedule {{ $labels.snapshot_config_name }} has not succeeded for two days."
          description: Save a snapshot manually, then repair the schedule.

      - alert: HoldfastNoBackups
        expr: >-
          holdfast_autosnapshots_schedules{job=~"holdfast.*"} == 0
          unless on (job) time() - max_over_time(holdfast_snapshot_last_save_time[2d]) < 48 * 3600
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no snapshot schedule, and no client has saved a snapshot for two days."
          description: Write a schedule under sys/storage/raft/snapshot-auto/config. A DR promotion brings none with it.

      - alert: HoldfastArchiveLagging
        expr: holdfast_autosnapshots_continuous_lag_seconds{job=~"holdfast.*"} > 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has not archived its changes for more than a minute."
          description: Read the schedule's status for the error. A long outage leaves a gap in the recoverable window.

      - alert: HoldfastRevocationsFailing
        expr: vault_expire_num_irrevocable_leases{job=~"holdfast.*"} > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} cannot revoke {{ $value }} leased secrets, which may still work."
          description: Read the active node's log for the database's error, and sys/health for drill mode.

      - alert: HoldfastRotationPending
        expr: holdfast_database_pending_rotations{job=~"holdfast.*"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A password rotation in {{ $labels.mount }} does not finish."
          description: Read the active node's log for the database's error.

      - alert: HoldfastIssuerExpiring
        expr: holdfast_pki_issuer_expiry_time{job=~"holdfast.*"} - time() < 30 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The issuer {{ $labels.issuer }} of {{ $labels.mount }} expires within 30 days."
          description: Add a new issuer, make it the default, and remove issuing-certificates from this one's usage.

      - alert: HoldfastCrlExpiring
        expr: holdfast_pki_crl_expiry_time{job=~"holdfast.*"} - time() < 600
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The CRL of {{ $labels.issuer }} in {{ $labels.mount }} is not being renewed."
          description: Read crl/rotate in that mount for the error.

      - alert: HoldfastDrillMode
        expr: holdfast_core_drill{job=~"holdfast.*"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is in drill mode, so it revokes no accounts and takes no backups."
          description: If this cluster is in production, end the mode as sys/health says.

      - alert: HoldfastClockSkew
        expr: abs(holdfast_core_clock_skew_seconds{job=~"holdfast.*"}) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the other members'."
          description: Repair its time synchronization. If every node fires, the active node's clock is wrong.

      - alert: HoldfastReplicationStopped
        expr: holdfast_dr_streaming{job=~"holdfast.*"} == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The DR secondary {{ $labels.job }} is not streaming from its primary."
          description: Read sys/replication/dr/status on the secondary.

      - alert: HoldfastReplicationLagging
        expr: holdfast_dr_lag_seconds{job=~"holdfast.*"} > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The DR secondary {{ $labels.job }} is more than a minute behind."
          description: Check its connection to the primary. A failover now may lose writes.

      - alert: HoldfastDatabaseWritesFailing
        expr: increase(holdfast_storage_write_errors{job=~"holdfast.*"}[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to its database."
          description: Check the database and the node's log.
