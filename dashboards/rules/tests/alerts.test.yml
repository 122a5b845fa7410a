# promtool test rules: every alert, once when it should fire and once when it should not.
rule_files:
  - ../recording.yml
  - ../alerts.yml

evaluation_interval: 1m

tests:
  # ---- a healthy cluster: nothing fires, ever
  - name: a healthy cluster
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x360
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x360
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="1"}
        values: 1x360
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="2"}
        values: 1x360
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="1"}
        values: 1x360
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 1x360
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="0"}
        values: 1x360
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="p", instance="i", component="broker"}
        values: 1x360
      - series: evenkeel_data_disk_full{cluster="c", namespace="n", pod="p", instance="i"}
        values: 0x360
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="0"}
        values: 0x360
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 0x360
      - series: evenkeel_rebalance_active{cluster="c", namespace="n"}
        values: 0x360
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="TRANSFERRED"}
        values: 0x20 4x340
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="LAG_TOO_HIGH"}
        values: 0x360
      - series: evenkeel_rebalance_automatic_rounds_total{cluster="c", namespace="n", outcome="lagging"}
        values: 0x360
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1"}
        values: 300e3x360
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="0.01"}
        values: 0+100x360
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="+Inf"}
        values: 0+100x360
      - series: evenkeel_data_disk_hangs{cluster="c", namespace="n", pod="p", instance="i"}
        values: 0x360
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 60e9-1e6x360
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 100e9x360
      - series: evenkeel_state_damaged{cluster="c", namespace="n", pod="p", instance="i"}
        values: 0x360
      - series: evenkeel_certificate_expiry_timestamp_seconds{cluster="c", namespace="n", pod="p", instance="i"}
        values: 7776000x360
      - series: evenkeel_security_reloads_total{cluster="c", namespace="n", pod="p", instance="i", what="certificate", outcome="loaded"}
        values: 0x20 1x340
    alert_rule_test:
      - eval_time: 5h
        alertname: EvenkeelClusterDown
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelPartitionLeaderless
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelQuorumMarginZero
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelLeadersUnbalanced
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelRebalanceStuck
        exp_alerts: []
      - eval_time: 30m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelFollowerLag
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelSlowFsync
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelDiskHangs
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelDiskFilling
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelReplicaDiverged
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelStateDamaged
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelCertificateExpiring
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelBrokerNotScraped
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelSecurityFileUnusable
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelMaintenanceForgotten
        exp_alerts: []

  # ---- everything
  - name: gateways that were started while no broker is there, beside a cluster that is well
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="g0", component="gateway"}
        values: 1x10
      - series: evenkeel_build_info{cluster="well", namespace="n", pod="g1", component="gateway"}
        values: 1x10
      - series: evenkeel_partition_quorum_margin{cluster="well", namespace="n", pod="g1", partition="1"}
        values: 1x10
    alert_rule_test:
      - eval_time: 1m
        alertname: EvenkeelClusterDown
        exp_alerts: []
      - eval_time: 5m
        alertname: EvenkeelClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Cluster c is down.
              description: >-
                For two minutes no gateway has responded, or none has reached a broker. All reads and writes fail.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelClusterDown.md

  # ---- changes of the cluster, and pools
  - name: a long change that stalls briefly, and then for good, as two gateways see it
    interval: 1m
    input_series:
      - series: evenkeel_cluster_change_active{cluster="c", namespace="n", pod="g0"}
        values: 1x60
      - series: evenkeel_cluster_change_stalled{cluster="c", namespace="n", pod="g0"}
        values: 0x5 1x10 0x10 1x33
      - series: evenkeel_cluster_change_stalled{cluster="c", namespace="n", pod="g1"}
        values: 0x5 1x10 0x10 1x33
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="1"}
        values: 0x60
    alert_rule_test:
      - eval_time: 16m
        alertname: EvenkeelClusterChangeStalled
        exp_alerts: []
      - eval_time: 35m
        alertname: EvenkeelClusterChangeStalled
        exp_alerts: []
      - eval_time: 50m
        alertname: EvenkeelLeadersUnbalanced
        exp_alerts: []
      - eval_time: 50m
        alertname: EvenkeelClusterChangeStalled
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: A change of the cluster is stalled.
              description: >-
                A change of brokers or replicas has made no progress for 15 minutes, and no other can start.
                `evenkeel cluster status` names the reason.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelClusterChangeStalled.md

  - name: a released lock, beside a pool that loses its members briefly, and then for good
    interval: 1m
    input_series:
      - series: evenkeel_pool_shards{cluster="c", namespace="n", pod="g0", state="idle"}
        values: 1x30
      - series: evenkeel_pool_shards{cluster="c", namespace="n", pod="g0", state="unowned"}
        values: 0x6 16x2 0x5 16x15
      - series: evenkeel_pool_shards{cluster="c", namespace="n", pod="g1", state="unowned"}
        values: 0x6 16x2 0x5 16x15
    alert_rule_test:
      - eval_time: 9m
        alertname: EvenkeelShardsUnowned
        exp_alerts: []
      - eval_time: 25m
        alertname: EvenkeelShardsUnowned
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: 16 shards have no owner.
              description: >-
                For five minutes a pool has had no member that can take its shards, so their work is not done.
                `evenkeel pools list` names the pool.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelShardsUnowned.md

  - name: requests time out at one of two gateways
    interval: 30s
    input_series:
      - series: evenkeel_health_findings{cluster="c", namespace="n", pod="g0", kind="REQUESTS_FAILING"}
        values: 0x20
      - series: evenkeel_health_findings{cluster="c", namespace="n", pod="g1", kind="REQUESTS_FAILING"}
        values: 0x3 1 0x4 1x10
    alert_rule_test:
      - eval_time: 3m
        alertname: EvenkeelRequestsFailing
        exp_alerts: []
      - eval_time: 8m
        alertname: EvenkeelRequestsFailing
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Requests time out although their partitions have leaders.
              description: >-
                For a minute a gateway's requests to some partitions have run out of time. `evenkeel health` at that gateway
                names them.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRequestsFailing.md

  - name: a gateway sheds requests briefly, and then for long
    interval: 30s
    input_series:
      - series: evenkeel_health_findings{cluster="c", namespace="n", pod="g0", kind="OVERLOADED"}
        values: 1x5 0 1x20
    alert_rule_test:
      - eval_time: 6m
        alertname: EvenkeelOverloaded
        exp_alerts: []
      - eval_time: 11m
        alertname: EvenkeelOverloaded
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: The cluster is overloaded, and refuses requests.
              description: >-
                For five minutes a gateway has refused some requests of its busiest clients, because they send more than the
                cluster can take.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelOverloaded.md

  - name: a gateway is at one limit briefly, and at another for long
    interval: 30s
    input_series:
      - series: evenkeel_limit_reached{cluster="c", namespace="n", pod="g0", limit="calls"}
        values: 1x5 0 1x20
      - series: evenkeel_limit_reached{cluster="c", namespace="n", pod="g0", limit="watches"}
        values: 1x20
    alert_rule_test:
      - eval_time: 4m
        alertname: EvenkeelLimitReached
        exp_alerts: []
      - eval_time: 6m
        alertname: EvenkeelLimitReached
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", limit: watches }
            exp_annotations:
              summary: A gateway is at its limit of watches.
              description: >-
                For five minutes this limit has been full, or has refused requests. `evenkeel health` names the setting or the remedy.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelLimitReached.md

  # ---- leaders
  - name: a partition without leader, as two gateways see it
    interval: 30s
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x24
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="1", broker="0"}
        values: 3x4 1x20
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g1", partition="1", broker="0"}
        values: 3x4 2x20
      # Led at all times, as one of the gateways knows.
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="2", broker="0"}
        values: 1x24
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g1", partition="2", broker="0"}
        values: 3x24
    alert_rule_test:
      - eval_time: 2m
        alertname: EvenkeelPartitionLeaderless
        exp_alerts: []
      - eval_time: 5m
        alertname: EvenkeelPartitionLeaderless
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", partition: "1" }
            exp_annotations:
              &leaderless
              summary: Partition 1 has no leader.
              description: >-
                No broker has led partition 1 for a minute; an election takes half a second. Its reads and writes wait
                until they time out.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelPartitionLeaderless.md

  - name: gateways that were started while every broker with a replica of a partition is away
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x20
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: -1x20
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="2"}
        values: 0x20
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="2", broker="0"}
        values: 3x20
    alert_rule_test:
      - eval_time: 5m
        alertname: EvenkeelPartitionLeaderless
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", partition: "1" }
            exp_annotations: *leaderless

  - name: two partitions off their primaries for longer than a quarter of an hour
    interval: 1m
    input_series:
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="1"}
        values: 1x5 0x40
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="2"}
        values: 1x5 0x40
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="3"}
        values: 1x45
    alert_rule_test:
      - eval_time: 15m
        alertname: EvenkeelLeadersUnbalanced
        exp_alerts: []
      - eval_time: 25m
        alertname: EvenkeelLeadersUnbalanced
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: 2 partitions are unbalanced.
              description: >-
                For 15 minutes, 2 partitions have not been led as `rebalance.policy` wants, so some brokers carry more
                load. Leaders move back only in a rebalance, and `evenkeel health` names what is in its way.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelLeadersUnbalanced.md

  # ---- quorum
  - name: one of three replicas is away
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x30
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 0x30
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x30
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="1"}
        values: 1x30
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="2"}
        values: 0x30
    alert_rule_test:
      - eval_time: 4m
        alertname: EvenkeelQuorumMarginZero
        exp_alerts: []
      - eval_time: 10m
        alertname: EvenkeelQuorumMarginZero
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations:
              summary: One more broker failure stops 1 partitions.
              description: >-
                1 partitions have lost replicas and have a bare majority left, or less. Those with a majority still
                serve. Do not restart or drain another broker.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelQuorumMarginZero.md

  - name: a partition with two replicas never has a margin, which is no alarm
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x30
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 0x30
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x30
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="1"}
        values: 1x30
    alert_rule_test:
      - eval_time: 20m
        alertname: EvenkeelQuorumMarginZero
        exp_alerts: []

  # ---- rebalancing
  - name: a run that gets nowhere
    interval: 1m
    input_series:
      - series: evenkeel_rebalance_active{cluster="c", namespace="n", pod="g0"}
        values: 0x5 1x60
      - series: evenkeel_rebalance_active{cluster="c", namespace="n", pod="g1"}
        values: 0x5 1x60
      # Two partitions end, then nothing does.
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="TRANSFERRED"}
        values: 0x5 1 2x59
    alert_rule_test:
      - eval_time: 20m
        alertname: EvenkeelRebalanceStuck
        exp_alerts: []
      - eval_time: 30m
        alertname: EvenkeelRebalanceStuck
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: A rebalance is making no progress.
              description: >-
                A rebalance run has finished no partition in ten minutes. No other run can start until it ends.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRebalanceStuck.md

  - name: a long run that goes on
    interval: 1m
    input_series:
      - series: evenkeel_rebalance_active{cluster="c", namespace="n"}
        values: 1x120
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="TRANSFERRED"}
        values: 0+1x120
    alert_rule_test:
      - eval_time: 1h
        alertname: EvenkeelRebalanceStuck
        exp_alerts: []

  - name: a run passed partitions over
    interval: 1m
    input_series:
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="LAG_TOO_HIGH"}
        values: 0x5 3x60
    alert_rule_test:
      - eval_time: 4m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts: []
      - eval_time: 10m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              &skipped
              summary: A rebalance skipped partitions because their targets lag.
              description: >-
                In the last 15 minutes a rebalance skipped partitions, or every automatic round waited, because the
                target replica lags. They stay unbalanced until it catches up and another rebalance runs.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRebalanceSkippedForLag.md
      - eval_time: 40m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts: []

  - name: an automatic round waits for followers
    interval: 1m
    input_series:
      - series: evenkeel_rebalance_partition_results_total{cluster="c", namespace="n", result="LAG_TOO_HIGH"}
        values: 0x60
      - series: evenkeel_rebalance_automatic_rounds_total{cluster="c", namespace="n", outcome="lagging"}
        values: 0x5 1x60
    alert_rule_test:
      - eval_time: 10m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations: *skipped

  - name: an automatic round waits for followers, and the next does not
    interval: 1m
    input_series:
      - series: evenkeel_rebalance_automatic_rounds_total{cluster="c", namespace="n", outcome="lagging"}
        values: 0x5 1x60
      - series: evenkeel_rebalance_automatic_rounds_total{cluster="c", namespace="n", outcome="started"}
        values: 0x7 1x60
    alert_rule_test:
      - eval_time: 10m
        alertname: EvenkeelRebalanceSkippedForLag
        exp_alerts: []

  # ---- lag
  - name: a follower that is far behind, and one that was for a moment
    interval: 1m
    input_series:
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1"}
        values: 0x5 50e6x40
      # It no longer leads, so it reports nothing outstanding.
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1", pod="former-leader"}
        values: 0x45
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="2"}
        values: 0x5 50e6x5 8388608x35
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="system", partition="0", follower="2"}
        values: 50e6x45
    alert_rule_test:
      - eval_time: 10m
        alertname: EvenkeelFollowerLag
        exp_alerts: []
      - eval_time: 20m
        alertname: EvenkeelFollowerLag
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", follower: "1" }
            exp_annotations:
              summary: Broker 1 lags by more than 8 MiB in a partition, or by an unknown amount.
              description: >-
                The lag has lasted ten minutes. Broker 1 is not given leadership while it lags, and does not help the
                partition survive another failure.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelFollowerLag.md

  # ---- disks
  - name: one sync in ten is slow
    interval: 1m
    input_series:
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="0.1"}
        values: 0+90x60
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="0.2"}
        values: 0+90x60
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="0.5"}
        values: 0+100x60
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="+Inf"}
        values: 0+100x60
    alert_rule_test:
      - eval_time: 5m
        alertname: EvenkeelSlowFsync
        exp_alerts: []
      - eval_time: 30m
        alertname: EvenkeelSlowFsync
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", pod: p, instance: i }
            exp_annotations:
              summary: The disk of i takes 470ms per fsync.
              description: >-
                The p99 WAL fsync latency of i (p) exceeds 100 ms. Every write waits for an fsync on a majority of its
                replicas.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelSlowFsync.md

  - name: a replica that is quarantined
    interval: 1m
    input_series:
      - series: evenkeel_replica_diverged{cluster="c", namespace="n", pod="p", instance="i", partition="3"}
        values: 0x5 2x60
    alert_rule_test:
      - eval_time: 4m
        alertname: EvenkeelReplicaDiverged
        exp_alerts: []
      - eval_time: 7m
        alertname: EvenkeelReplicaDiverged
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: i, partition: "3" }
            exp_annotations:
              summary: The replica of partition 3 on i has diverged.
              description: >-
                `evenkeel health` names the side that has to be rebuilt. If it is this one, stop i (p) and run `evenkeel
                broker rebuild --config FILE --partition 3`.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelReplicaDiverged.md

  - name: a sync that does not end
    interval: 1m
    input_series:
      - series: evenkeel_data_disk_hangs{cluster="c", namespace="n", pod="p", instance="i"}
        values: 0x5 1x60
    alert_rule_test:
      - eval_time: 7m
        alertname: EvenkeelDiskHangs
        exp_alerts: []
      - eval_time: 10m
        alertname: EvenkeelDiskHangs
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: i }
            exp_annotations:
              summary: The disk of i is not responding.
              description: >-
                For two minutes i (p) has been unable to vote or persist writes. If a majority of a partition's disks
                hang, its writes are blocked. If one of three does, one more failure stops it.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskHangs.md

  - name: a disk that is nearly full, one that fills fast, and one that fills slowly
    interval: 1m
    input_series:
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="full"}
        values: 9e9x260
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="full"}
        values: 100e9x260
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="fast"}
        values: 39e9-100e6x260
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="fast"}
        values: 100e9x260
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="slow"}
        values: 39e9-10e6x260
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="slow"}
        values: 100e9x260
      - series: evenkeel_data_disk_full{cluster="c", namespace="n", pod="p", instance="slow"}
        values: 0x260
      - series: evenkeel_data_disk_full{cluster="c", namespace="n", pod="p", instance="refusing"}
        values: 1x260
    alert_rule_test:
      - eval_time: 3m
        alertname: EvenkeelDiskFilling
        exp_alerts: []
      - eval_time: 250m
        alertname: EvenkeelDiskFilling
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: full }
            exp_annotations:
              summary: The data disk of full is filling up.
              description: >-
                The data disk of full (p) is 90 % full, will be full within four hours at this rate, or is already so
                full that the broker refuses writes.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskFilling.md
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: fast }
            exp_annotations:
              summary: The data disk of fast is filling up.
              description: >-
                The data disk of fast (p) is 90 % full, will be full within four hours at this rate, or is already so
                full that the broker refuses writes.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskFilling.md
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: refusing }
            exp_annotations:
              summary: The data disk of refusing is filling up.
              description: >-
                The data disk of refusing (p) is 90 % full, will be full within four hours at this rate, or is already
                so full that the broker refuses writes.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskFilling.md

  - name: a log that grows for 143 minutes and is cut, again and again
    interval: 1m
    input_series:
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 6e9-17.2e6x142 6e9-17.2e6x142 6e9-17.2e6x142
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 21.5e9x428
    alert_rule_test:
      - eval_time: 130m
        alertname: EvenkeelDiskFilling
        exp_alerts: []
      - eval_time: 425m
        alertname: EvenkeelDiskFilling
        exp_alerts: []

  - name: a disk that has damaged something, which one scrape tells before the broker ends
    interval: 1m
    input_series:
      - series: evenkeel_state_damaged{cluster="c", namespace="n", pod="p", instance="i"}
        values: 0x5 1 stale
    alert_rule_test:
      - eval_time: 5m
        alertname: EvenkeelStateDamaged
        exp_alerts: []
      - eval_time: 8m
        alertname: EvenkeelStateDamaged
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n", pod: p, instance: i }
            exp_annotations:
              summary: The disk of i has corrupted its state database.
              description: >-
                Do not restart i (p): it would not start again. If all partitions have three replicas, it exits once the
                cluster can spare it. If it has the only replica of a partition, take a backup now.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelStateDamaged.md
      - eval_time: 25m
        alertname: EvenkeelStateDamaged
        exp_alerts: []

  # ---- things that are forgotten
  - name: a certificate with ten days to go
    interval: 1m
    input_series:
      - series: evenkeel_certificate_expiry_timestamp_seconds{cluster="c", namespace="n", pod="p", instance="i"}
        values: 871200x150
    alert_rule_test:
      - eval_time: 30m
        alertname: EvenkeelCertificateExpiring
        exp_alerts: []
      - eval_time: 2h
        alertname: EvenkeelCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", pod: p, instance: i }
            exp_annotations:
              summary: A certificate of i expires in 10d 0h 0m 0s.
              description: >-
                A certificate that i (p) uses expires within two weeks. New connections to it will then fail.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelCertificateExpiring.md

  - name: one of two brokers turns Prometheus away, and later both do
    interval: 1m
    input_series:
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", pod="g0", broker="0"}
        values: 1x60
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", pod="g0", broker="1"}
        values: 1x60
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b0", component="broker"}
        values: 1x29 stale
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b1", component="broker"}
        values: 1x9 stale
    alert_rule_test:
      - eval_time: 15m
        alertname: EvenkeelBrokerNotScraped
        exp_alerts: []
      - eval_time: 25m
        alertname: EvenkeelBrokerNotScraped
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Prometheus does not scrape 1 of the running brokers.
              description: &unseen >-
                For ten minutes gateways have reached more brokers than Prometheus scrapes. Disk and certificate alerts
                cannot fire for the missing ones.
              runbook_url: &unseen-page https://evenkeel.example.net/docs/runbooks/EvenkeelBrokerNotScraped.md
      - eval_time: 45m
        alertname: EvenkeelBrokerNotScraped
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Prometheus does not scrape 2 of the running brokers.
              description: *unseen
              runbook_url: *unseen-page

  - name: a broker that keeps crashing, beside an upgrade with its rollback, and a program that is not ours
    interval: 1m
    input_series:
      - series: process_start_time_seconds{cluster="c", namespace="n", pod="b0", instance="i0"}
        values: 1x4 290 350 stale 470 stale 590x30
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b0", instance="i0", component="broker"}
        values: 1x6 stale 1 stale 1x30
      - series: process_start_time_seconds{cluster="c", namespace="n", pod="b1", instance="i1"}
        values: 1x4 290x1 410x23
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b1", instance="i1", component="broker"}
        values: 1x30
      - series: process_start_time_seconds{cluster="c", namespace="n", pod="zeebe", instance="i2"}
        values: 1+60x30
    alert_rule_test:
      - eval_time: 7m
        alertname: EvenkeelCrashLooping
        exp_alerts: []
      # It is down at this moment.
      - eval_time: 9m
        alertname: EvenkeelCrashLooping
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", pod: b0, instance: i0 }
            exp_annotations:
              summary: i0 has restarted 3 times in an hour.
              description: &crashing >-
                i0 (b0) keeps ending and being started again. Each time, its connections break and the partitions that it
                leads fail over.
              runbook_url: &crashing-page https://evenkeel.example.net/docs/runbooks/EvenkeelCrashLooping.md
      - eval_time: 40m
        alertname: EvenkeelCrashLooping
        exp_alerts: []

  - name: a pod that crashes after 9 minutes, and that the kubelet starts again every 15, until it stays up
    interval: 1m
    input_series:
      - series: process_start_time_seconds{cluster="c", namespace="n", pod="b0", instance="i0"}
        values: 1x8 stale _x5 901x8 stale _x5 1801x8 stale _x5 2701x8 stale _x5 3601x8 stale _x5 4501x30
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b0", instance="i0", component="broker"}
        values: 1x8 stale _x5 1x8 stale _x5 1x8 stale _x5 1x8 stale _x5 1x8 stale _x5 1x30
    alert_rule_test:
      # Just before a start, when the fewest are within the hour.
      - eval_time: 59m
        alertname: EvenkeelCrashLooping
        exp_alerts: &still-crashing
          - exp_labels: { severity: warning, cluster: c, namespace: "n", pod: b0, instance: i0 }
            exp_annotations:
              summary: i0 has restarted 3 times in an hour.
              description: *crashing
              runbook_url: *crashing-page
      - eval_time: 74m
        alertname: EvenkeelCrashLooping
        exp_alerts: *still-crashing
      - eval_time: 105m
        alertname: EvenkeelCrashLooping
        exp_alerts: []

  - name: a token file that nobody can read, beside a certificate that was there before its key
    interval: 1m
    input_series:
      - series: evenkeel_security_reloads_total{cluster="c", namespace="n", pod="p", instance="i", what="tokens", outcome="failed"}
        values: _x5 60+60x30 1860x30
      - series: evenkeel_security_reloads_total{cluster="c", namespace="n", pod="p", instance="i", what="certificate", outcome="failed"}
        values: 0x5 2x60
    alert_rule_test:
      - eval_time: 15m
        alertname: EvenkeelSecurityFileUnusable
        exp_alerts: []
      - eval_time: 20m
        alertname: EvenkeelSecurityFileUnusable
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", pod: p, instance: i, what: tokens }
            exp_annotations:
              summary: "i cannot reload a changed file: tokens."
              description: >-
                What i (p) loaded before stays in use. Do not restart it: it cannot start with this file.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelSecurityFileUnusable.md
      # Mended.
      - eval_time: 50m
        alertname: EvenkeelSecurityFileUnusable
        exp_alerts: []

  - name: a broker stays drained and a pause is not ended
    interval: 1m
    input_series:
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="0"}
        values: 0x400
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="1"}
        values: 0x5 1x395
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 0x5 1x395
    alert_rule_test:
      - eval_time: 2h
        alertname: EvenkeelMaintenanceForgotten
        exp_alerts: []
      - eval_time: 5h
        alertname: EvenkeelMaintenanceForgotten
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n", broker: "1" }
            exp_annotations:
              summary: Broker 1 has been drained for four hours.
              description: >-
                Broker 1 leads nothing, so the others carry its share. End the maintenance if it is over.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelMaintenanceForgotten.md
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Rebalancing has been paused for four hours.
              description: >-
                No manual or automatic rebalance can start. End the maintenance if it is over.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelMaintenanceForgotten.md

  - name: maintenance that ended in time
    interval: 1m
    input_series:
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="1"}
        values: 0x5 1x120 0x240
    alert_rule_test:
      - eval_time: 5h
        alertname: EvenkeelMaintenanceForgotten
        exp_alerts: []

  # The clock starts at 0, so the last backup is 26 hours old after 10 minutes.
  - name: a backup is overdue, and then one succeeds
    interval: 1m
    input_series:
      # This gateway restarts after 25 minutes.
      - series: evenkeel_backup_last_success_timestamp_seconds{cluster="c", namespace="n", pod="g0"}
        values: -93000x24 stale _x4 -93000x9 2400x20
      # This one is cut off from the system group, and keeps the old time.
      - series: evenkeel_backup_last_success_timestamp_seconds{cluster="c", namespace="n", pod="g1"}
        values: _x35 -93000x25
      - series: evenkeel_backup_last_success_timestamp_seconds{cluster="new", namespace="n", pod="g0"}
        values: 0x60
    alert_rule_test:
      - eval_time: 15m
        alertname: EvenkeelBackupTooOld
        exp_alerts: []
      - eval_time: 27m
        alertname: EvenkeelBackupTooOld
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Cluster c has recorded no backup for 26 hours.
              description: >-
                If its disks are lost now, so is every write since the last backup. Take one, and find out why the
                scheduled ones fail.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBackupTooOld.md
      - eval_time: 41m
        alertname: EvenkeelBackupTooOld
        exp_alerts: []

  - name: a follower stops and returns, and a restore is interrupted and repeated
    interval: 1m
    input_series:
      - series: evenkeel_health_findings{cluster="c", namespace="n", pod="g0", kind="BACKUP_BEHIND"}
        values: 1x10 0x40
      - series: evenkeel_health_findings{cluster="c", namespace="n", pod="g0", kind="RESTORING"}
        values: 1x40 0x10
    alert_rule_test:
      - eval_time: 4m
        alertname: EvenkeelBackupBehind
        exp_alerts: []
      - eval_time: 6m
        alertname: EvenkeelBackupBehind
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: A continuous backup of cluster c has fallen behind.
              description: If the cluster's disks are lost now, so is every write since its last cut.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBackupBehind.md
      - eval_time: 12m
        alertname: EvenkeelBackupBehind
        exp_alerts: []
      - eval_time: 29m
        alertname: EvenkeelRestoreUnfinished
        exp_alerts: []
      - eval_time: 31m
        alertname: EvenkeelRestoreUnfinished
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations:
              summary: A restore of cluster c has not finished after 30 minutes.
              description: The cluster grants no shard or lock. If the restore was interrupted, evenkeel health prints the command that continues it.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRestoreUnfinished.md
      - eval_time: 42m
        alertname: EvenkeelRestoreUnfinished
        exp_alerts: []
