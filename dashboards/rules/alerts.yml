# Alerts. Each links to a runbook in docs/runbooks, which links to other pages in docs and deploy. Serve both directories
# side by side where on-call staff can read them, and replace evenkeel.example.net with that address.
groups:
  - name: evenkeel.alerts
    rules:
      # Without gateway series, most other alerts cannot fire. A day after the last process was seen, the recorded series ends too.
      - alert: EvenkeelClusterDown
        expr: cluster:evenkeel_down:bool == 1 or absent(cluster:evenkeel_down:bool)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ with $labels.cluster }}Cluster {{ . }}{{ else }}Every cluster{{ end }} is down."
          description: >-
            For two minutes no gateway has responded, or none has reached a broker. All reads and writes fail.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelClusterDown.md

      - alert: EvenkeelPartitionLeaderless
        expr: partition:zeebe_gateway_topology_partition_roles:max < 3
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Partition {{ $labels.partition }} has no leader.
          description: >-
            No broker has led partition {{ $labels.partition }} for a minute; an election takes half a second. Its reads
            and writes wait until they time out.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelPartitionLeaderless.md

      - alert: EvenkeelRequestsFailing
        expr: max by (cluster, namespace) (evenkeel_health_findings{kind="REQUESTS_FAILING"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Requests time out although their partitions have leaders.
          description: >-
            For a minute a gateway's requests to some partitions have run out of time. `evenkeel health` at that gateway
            names them.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRequestsFailing.md

      - alert: EvenkeelOverloaded
        expr: max by (cluster, namespace) (evenkeel_health_findings{kind="OVERLOADED"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The cluster is overloaded, and refuses requests.
          description: >-
            For five minutes a gateway has refused some requests of its busiest clients, because they send more than the
            cluster can take.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelOverloaded.md

      - alert: EvenkeelLimitReached
        expr: max by (cluster, namespace, limit) (evenkeel_limit_reached) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A gateway is at its limit of {{ $labels.limit }}.
          description: >-
            For five minutes this limit has been full, or has refused requests. `evenkeel health` names the setting or the remedy.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelLimitReached.md

      - alert: EvenkeelQuorumMarginZero
        expr: >-
          count by (cluster, namespace) (
          max by (cluster, namespace, partition) (evenkeel_partition_quorum_margin) <= 0
          and on (cluster, namespace, partition)
                      broker:zeebe_gateway_topology_partition_roles:max == 0
            or max by (cluster, namespace, partition) (evenkeel_partition_quorum_margin) <= 0
            and on (cluster, namespace) evenkeel_health_findings{kind="LINK_CUT"} > 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: One more broker failure stops {{ $value }} partitions.
          description: >-
            {{ $value }} partitions have lost replicas and have a bare majority left, or less. Those with a majority
            still serve. Do not restart or drain another broker.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelQuorumMarginZero.md

      # A change of the cluster moves preferred replicas, and ends with a rebalance.
      - alert: EvenkeelLeadersUnbalanced
        expr: >-
          cluster:evenkeel_partitions_unbalanced:sum > 0
          unless on (cluster, namespace) evenkeel_cluster_change_active == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions are unbalanced."
          description: >-
            For 15 minutes, {{ $value }} partitions have not been led as `rebalance.policy` wants, so some brokers carry
            more load. Leaders move back only in a rebalance, and `evenkeel health` names what is in its way.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelLeadersUnbalanced.md

      - alert: EvenkeelRebalanceStuck
        expr: >-
          cluster:evenkeel_rebalance_active:max == 1
          unless on (cluster, namespace)
          sum by (cluster, namespace) (increase(evenkeel_rebalance_partition_results_total[10m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A rebalance is making no progress.
          description: >-
            A rebalance run has finished no partition in ten minutes. No other run can start until it ends.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRebalanceStuck.md

      - alert: EvenkeelRebalanceSkippedForLag
        expr: >-
          sum by (cluster, namespace) (increase(evenkeel_rebalance_partition_results_total{result="LAG_TOO_HIGH"}[15m])) > 0
          or
          sum by (cluster, namespace) (increase(evenkeel_rebalance_automatic_rounds_total{outcome="lagging"}[15m])) > 0
          unless
          sum by (cluster, namespace)
          (increase(evenkeel_rebalance_automatic_rounds_total{outcome=~"started|balanced"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A rebalance skipped partitions because their targets lag.
          description: >-
            In the last 15 minutes a rebalance skipped partitions, or every automatic round waited, because the target
            replica lags. They stay unbalanced until it catches up and another rebalance runs.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRebalanceSkippedForLag.md

      - alert: EvenkeelClusterChangeStalled
        expr: max by (cluster, namespace) (evenkeel_cluster_change_stalled) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A change of the cluster is stalled.
          description: >-
            A change of brokers or replicas has made no progress for 15 minutes, and no other can start.
            `evenkeel cluster status` names the reason.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelClusterChangeStalled.md

      - alert: EvenkeelShardsUnowned
        expr: max by (cluster, namespace) (evenkeel_pool_shards{state="unowned"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} shards have no owner."
          description: >-
            For five minutes a pool has had no member that can take its shards, so their work is not done.
            `evenkeel pools list` names the pool.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelShardsUnowned.md

      - alert: EvenkeelFollowerLag
        expr: max by (cluster, namespace, follower) (partition:evenkeel_non_replicated_bytes:max) > 8388608
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Broker {{ $labels.follower }} lags by more than 8 MiB in a partition, or by an unknown amount.
          description: >-
            The lag has lasted ten minutes. Broker {{ $labels.follower }} is not given leadership while it lags, and
            does not help the partition survive another failure.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelFollowerLag.md

      - alert: EvenkeelSlowFsync
        expr: instance:evenkeel_log_fsync_seconds:p99_rate5m > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} per fsync.
          description: >-
            The p99 WAL fsync latency of {{ $labels.instance }} ({{ $labels.pod }}) exceeds 100 ms. Every write waits
            for an fsync on a majority of its replicas.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelSlowFsync.md

      # The broker still responds, so no replica counts as lost, and an fsync that never returns is in no histogram.
      - alert: EvenkeelDiskHangs
        expr: evenkeel_data_disk_hangs == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is not responding.
          description: >-
            For two minutes {{ $labels.instance }} ({{ $labels.pod }}) has been unable to vote or persist writes. If a
            majority of a partition's disks hang, its writes are blocked. If one of three does, one more failure stops
            it.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskHangs.md

      # The WAL grows for hours between truncations, so a shorter history is no trend, and a restarted pod is a new series.
      - alert: EvenkeelDiskFilling
        expr: >-
          instance:evenkeel_data_disk_free:ratio < 0.1
          or
          (predict_linear(evenkeel_data_disk_free_bytes[6h], 4 * 3600) < 0
          and instance:evenkeel_data_disk_free:ratio < 0.4
          and evenkeel_data_disk_free_bytes offset 4h)
          or
          evenkeel_data_disk_full == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The data disk of {{ $labels.instance }} is filling up.
          description: >-
            The data disk of {{ $labels.instance }} ({{ $labels.pod }}) is 90 % full, will be full within four hours at
            this rate, or is already so full that the broker refuses writes.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskFilling.md

      # The broker exits 30 s later. Without the look-back, the alert would resolve before anybody is notified.
      - alert: EvenkeelStateDamaged
        expr: max_over_time(evenkeel_state_damaged[15m]) == 1
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} has corrupted its state database.
          description: >-
            Do not restart {{ $labels.instance }} ({{ $labels.pod }}): it would not start again. If all partitions have
            three replicas, it exits once the cluster can spare it. If it has the only replica of a partition, take a
            backup now.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelStateDamaged.md

      - alert: EvenkeelReplicaDiverged
        expr: evenkeel_replica_diverged > 0
        labels:
          severity: critical
        annotations:
          summary: The replica of partition {{ $labels.partition }} on {{ $labels.instance }} has diverged.
          description: >-
            `evenkeel health` names the side that has to be rebuilt. If it is this one, stop {{ $labels.instance }} ({{
            $labels.pod }}) and run `evenkeel broker rebuild --config FILE --partition {{ $labels.partition }}`.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelReplicaDiverged.md

      - alert: EvenkeelCertificateExpiring
        expr: evenkeel_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: >-
            A certificate that {{ $labels.instance }} ({{ $labels.pod }}) uses expires within two weeks. New connections
            to it will then fail.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelCertificateExpiring.md

      # A process that is back within seconds outlasts the `for` of no other alert. A rolling restart is one start, and an
      # upgrade with its rollback is two. The kubelet waits up to 5 minutes before it restarts a process that ran for up to
      # 10, so the starts of a crash loop can be 15 minutes apart.
      - alert: EvenkeelCrashLooping
        expr: >-
          changes(process_start_time_seconds[1h]) >= 3
          and changes(process_start_time_seconds[30m]) > 0
          and on (cluster, namespace, instance) last_over_time(evenkeel_build_info[10m])
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in an hour."
          description: >-
            {{ $labels.instance }} ({{ $labels.pod }}) keeps ending and being started again. Each time, its connections break
            and the partitions that it leads fail over.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelCrashLooping.md

      # An unscraped broker has no series to alert on, so compare with the number that gateways reach.
      - alert: EvenkeelBrokerNotScraped
        expr: >-
          sum by (cluster, namespace) (max by (cluster, namespace, broker) (evenkeel_broker_reachable))
          - (count by (cluster, namespace) (evenkeel_build_info{component="broker"})
          or 0 * count by (cluster, namespace) (evenkeel_broker_reachable))
          > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Prometheus does not scrape {{ $value }} of the running brokers.
          description: >-
            For ten minutes gateways have reached more brokers than Prometheus scrapes. Disk and certificate alerts
            cannot fire for the missing ones.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBrokerNotScraped.md

      # A bad file is retried every second. A reload also fails briefly while several files are being replaced.
      - alert: EvenkeelSecurityFileUnusable
        expr: >-
          sum by (cluster, namespace, pod, instance, what)
          (increase(evenkeel_security_reloads_total{outcome="failed"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reload a changed file: {{ $labels.what }}."
          description: >-
            What {{ $labels.instance }} ({{ $labels.pod }}) loaded before stays in use. Do not restart it: it cannot
            start with this file.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelSecurityFileUnusable.md

      - alert: EvenkeelMaintenanceForgotten
        expr: >-
          max by (cluster, namespace, broker) (evenkeel_broker_drained) == 1
          or
          max by (cluster, namespace) (evenkeel_ownership_paused) == 1
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.broker }}Broker {{ $labels.broker }} has been drained{{ else }}Rebalancing has been paused{{
            end }} for four hours.
          description: >-
            {{ if $labels.broker }}Broker {{ $labels.broker }} leads nothing, so the others carry its share.{{ else }}No
            manual or automatic rebalance can start.{{ end }} End the maintenance if it is over.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelMaintenanceForgotten.md

      # 26 hours suit a daily backup. The time is 0 if there has been none, which counts once the cluster is as old. The
      # look-back keeps the alert firing while gateways restart.
      - alert: EvenkeelBackupTooOld
        expr: >-
          time() - (max by (cluster, namespace) (max_over_time(evenkeel_backup_last_success_timestamp_seconds[15m])) != 0
          or max by (cluster, namespace) (max_over_time(evenkeel_backup_last_success_timestamp_seconds[15m]))
          and max by (cluster, namespace) (max_over_time(evenkeel_backup_last_success_timestamp_seconds[1h] offset 26h)))
          > 26 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.cluster }} has recorded no backup for 26 hours.
          description: >-
            If its disks are lost now, so is every write since the last backup. Take one, and find out why the scheduled
            ones fail.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBackupTooOld.md

      - alert: EvenkeelBackupBehind
        expr: max by (cluster, namespace) (evenkeel_health_findings{kind="BACKUP_BEHIND"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A continuous backup of cluster {{ $labels.cluster }} has fallen behind.
          description: If the cluster's disks are lost now, so is every write since its last cut.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBackupBehind.md

      # Raise the 30 minutes if a restore takes longer.
      - alert: EvenkeelRestoreUnfinished
        expr: max by (cluster, namespace) (evenkeel_health_findings{kind="RESTORING"}) > 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: A restore of cluster {{ $labels.cluster }} has not finished after 30 minutes.
          description: The cluster grants no shard or lock. If the restore was interrupted, evenkeel health prints the command that continues it.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRestoreUnfinished.md
