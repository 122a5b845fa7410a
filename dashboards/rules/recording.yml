# Recorded series, named level:metric:operation. Dashboards and alerts read them.
#
# Every rule keeps the labels `cluster` and `namespace` from the scrape configuration. Several gateways report on the same
# cluster, so rules take the `max`. Zeebe's processes export some of the same metrics, but no `evenkeel_build_info`.
#
# A failed scrape ends all series of its process until the next one. Where that would mislead, `last_over_time` looks back
# one minute, as rates do.
groups:
  - name: evenkeel.recording
    rules:
      # 1 for a gateway that reaches at most half of the brokers while another reaches more. Its view does not count.
      - record: instance:evenkeel_gateway_in_minority:bool
        expr: >-
          (avg by (cluster, namespace, instance) (evenkeel_broker_reachable) <= bool 0.5)
          * on (cluster, namespace) group_left ()
          max by (cluster, namespace) (avg by (cluster, namespace, instance) (evenkeel_broker_reachable) > bool 0.5)

      # The role of each replica, by partition and by its broker's node id.
      - record: broker:zeebe_gateway_topology_partition_roles:max
        expr: >-
          max by (cluster, namespace, partition, broker)
          (zeebe_gateway_topology_partition_roles and on (cluster, namespace, instance) evenkeel_build_info
          unless on (cluster, namespace, instance) instance:evenkeel_gateway_in_minority:bool == 1)

      # How many partitions each broker leads.
      - record: broker:evenkeel_partitions_led:sum
        expr: sum by (cluster, namespace, broker) (broker:zeebe_gateway_topology_partition_roles:max == bool 3)

      # 3 if the partition has a leader. 0 if no replica has reported to any gateway since it started.
      - record: partition:zeebe_gateway_topology_partition_roles:max
        expr: >-
          max by (cluster, namespace, partition)
          (broker:zeebe_gateway_topology_partition_roles:max or 0 * evenkeel_partition_quorum_margin)

      # Partitions without a leader.
      - record: cluster:evenkeel_partitions_leaderless:sum
        expr: sum by (cluster, namespace) (partition:zeebe_gateway_topology_partition_roles:max < bool 3)

      # Partitions that have no leader, or whose leader `rebalance.policy` would move.
      - record: cluster:evenkeel_partitions_unbalanced:sum
        expr: >-
          sum by (cluster, namespace)
          (max by (cluster, namespace, partition) (evenkeel_partition_balanced) == bool 0)

      # Replicas that the worst partition can lose before it stops.
      - record: cluster:evenkeel_partition_quorum_margin:min
        expr: >-
          min by (cluster, namespace)
          (max by (cluster, namespace, partition) (evenkeel_partition_quorum_margin))

      # Brokers that no gateway of the majority reaches.
      - record: cluster:evenkeel_brokers_away:sum
        expr: >-
          sum by (cluster, namespace)
          (max by (cluster, namespace, broker) (evenkeel_broker_reachable
          unless on (cluster, namespace, instance) instance:evenkeel_gateway_in_minority:bool == 1) == bool 0)

      # Drained brokers, plus one if rebalancing is paused.
      - record: cluster:evenkeel_maintenance:sum
        expr: >-
          sum by (cluster, namespace) (max by (cluster, namespace, broker) (evenkeel_broker_drained))
          + max by (cluster, namespace) (evenkeel_ownership_paused)

      # 1 if a process was seen within a day but no gateway reports partitions: none is running, or none has reached a broker.
      # The subquery has ten-minute steps, so it misses processes that have just started.
      - record: cluster:evenkeel_down:bool
        expr: >-
          (count by (cluster, namespace) (last_over_time(evenkeel_partition_quorum_margin[1m]))
          or 0 * count by (cluster, namespace) (evenkeel_build_info or last_over_time(evenkeel_build_info[1d:10m])))
          == bool 0

      # Whether a rebalance is running.
      - record: cluster:evenkeel_rebalance_active:max
        expr: max by (cluster, namespace) (evenkeel_rebalance_active)

      # Follower lag in bytes; +Inf if unknown. By default, a follower above 8 MiB is not given leadership.
      - record: partition:evenkeel_non_replicated_bytes:max
        expr: >-
          max by (cluster, namespace, partition, follower)
          (evenkeel_non_replicated_bytes{partitionGroupName="raft-partition"})

      # Bytes per second that all leaders replicate.
      - record: cluster:atomix_append_entries_data_rate:rate1m
        expr: >-
          sum by (cluster, namespace)
          (rate(atomix_append_entries_data_rate_total{partitionGroupName="raft-partition"}[1m])
          and on (cluster, namespace, instance) last_over_time(evenkeel_build_info[1m]))

      # Gateway requests per second, by gRPC status.
      - record: cluster:evenkeel_gateway_requests:rate5m
        expr: sum by (cluster, namespace, status) (rate(evenkeel_gateway_requests_total[5m]))

      # p99 of a partition's write pause during a transfer.
      - record: cluster:evenkeel_rebalance_gap_seconds:p99_rate1h
        expr: >-
          histogram_quantile(0.99, sum by (cluster, namespace, le) (rate(evenkeel_rebalance_gap_seconds_bucket[1h])))

      # Fsync latency of a broker's WAL.
      - record: instance:evenkeel_log_fsync_seconds:p99_rate5m
        expr: >-
          histogram_quantile(0.99,
          sum by (cluster, namespace, pod, instance, le) (rate(evenkeel_log_fsync_seconds_bucket[5m])))

      # Free fraction of the data disk.
      - record: instance:evenkeel_data_disk_free:ratio
        expr: evenkeel_data_disk_free_bytes / evenkeel_data_disk_size_bytes

      # The worst current condition. 8 cluster down, 7 requests fail or replicas differ, 6 leaderless partitions,
      # 5 one more failure stops partitions, 4 a broker is down or its disk is full, hung or corrupt, 3 a follower lags,
      # 2 unbalanced, 1 maintenance, 0 healthy and balanced. The gateway that sees the most decides. The conditions
      # below stand in while no gateway runs.
      - record: cluster:evenkeel_verdict:max
        expr: >-
          min by (cluster, namespace) (evenkeel_verdict)
          or max by (cluster, namespace) (
          label_replace(8 * cluster:evenkeel_down:bool, "because", "down", "", "")
          or label_replace(7 * (count by (cluster, namespace) (atomix_role{partitionGroupName="raft-partition"} == 3
          and ignoring (physicalTenant) zeebe_health == 0) > bool 0),
          "because", "unwritable", "", "")
          or label_replace(4 * max by (cluster, namespace) (evenkeel_data_disk_full), "because", "full", "", "")
          or label_replace(4 * max by (cluster, namespace) (evenkeel_data_disk_hangs), "because", "hangs", "", "")
          or label_replace(4 * max by (cluster, namespace) (max_over_time(evenkeel_state_damaged[15m])),
          "because", "damaged", "", "")
          or label_replace(6 * (cluster:evenkeel_partitions_leaderless:sum > bool 0), "because", "leaderless", "", "")
          or label_replace(5 * (cluster:evenkeel_partition_quorum_margin:min <= bool 0)
          * (cluster:evenkeel_brokers_away:sum > bool 0), "because", "quorum", "", "")
          or label_replace(4 * (cluster:evenkeel_brokers_away:sum > bool 0), "because", "away", "", "")
          or label_replace(3 * (max by (cluster, namespace) (partition:evenkeel_non_replicated_bytes:max) > bool 8388608),
          "because", "lag", "", "")
          or label_replace(2 * (cluster:evenkeel_partitions_unbalanced:sum > bool 0), "because", "unbalanced", "", "")
          or label_replace(1 * (cluster:evenkeel_maintenance:sum > bool 0), "because", "maintenance", "", "")
          )

      # 1 if a rebalance is safe: the cluster is healthy, no run is in progress and there is no pause. Load is no
      # obstacle. A broker with a slow disk gets no leaders from it.
      - record: cluster:evenkeel_rebalance_safe:bool
        expr: >-
          (cluster:evenkeel_verdict:max <= bool 2)
          * (cluster:evenkeel_rebalance_active:max == bool 0)
          * (max by (cluster, namespace) (evenkeel_ownership_paused) == bool 0)
