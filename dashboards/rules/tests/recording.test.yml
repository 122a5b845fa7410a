# promtool test rules: what the recorded series say of clusters that are well, or not.
rule_files:
  - ../recording.yml

evaluation_interval: 1m

tests:
  - name: two gateways see three partitions; one is led by the wrong broker, one by nobody
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="1", broker="0"}
        values: 3x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g1", partition="1", broker="0"}
        values: 3x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="2", broker="0"}
        values: 3x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="3", broker="0"}
        values: 1x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", pod="g0", partition="3", broker="1"}
        values: 0x10
      # A Zeebe cluster's, beside ours.
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", instance="zeebe", partition="3", broker="1"}
        values: 3x10
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="1"}
        values: 1x10
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="2"}
        values: 0x10
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="3"}
        values: 0x10
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 1x10
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="3"}
        values: -1x10
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="0"}
        values: 1x10
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="1"}
        values: 0x10
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="0"}
        values: 1x10
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 1x10
    promql_expr_test:
      - expr: broker:zeebe_gateway_topology_partition_roles:max{partition="3"} + 0
        eval_time: 5m
        exp_samples:
          - labels: '{cluster="c", namespace="n", partition="3", broker="0"}'
            value: 1
          - labels: '{cluster="c", namespace="n", partition="3", broker="1"}'
            value: 0
      - expr: broker:evenkeel_partitions_led:sum
        eval_time: 5m
        exp_samples:
          - labels: broker:evenkeel_partitions_led:sum{cluster="c", namespace="n", broker="0"}
            value: 2
          - labels: broker:evenkeel_partitions_led:sum{cluster="c", namespace="n", broker="1"}
            value: 0
      - expr: cluster:evenkeel_partitions_leaderless:sum
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_partitions_leaderless:sum{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_partitions_unbalanced:sum
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_partitions_unbalanced:sum{cluster="c", namespace="n"}', value: 2 }]
      - expr: cluster:evenkeel_partition_quorum_margin:min
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_partition_quorum_margin:min{cluster="c", namespace="n"}', value: -1 }]
      - expr: cluster:evenkeel_brokers_away:sum
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_brokers_away:sum{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_maintenance:sum
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_maintenance:sum{cluster="c", namespace="n"}', value: 2 }]
      # Of all that is wrong, the worst.
      - expr: cluster:evenkeel_verdict:max
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_verdict:max{cluster="c", namespace="n"}', value: 6 }]

  - name: gateways have heard of no replica of one partition since they started
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x10
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x10
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 0x10
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="2"}
        values: -1x10
    promql_expr_test:
      - expr: partition:zeebe_gateway_topology_partition_roles:max
        eval_time: 5m
        exp_samples:
          - labels: partition:zeebe_gateway_topology_partition_roles:max{cluster="c", namespace="n", partition="1"}
            value: 3
          - labels: partition:zeebe_gateway_topology_partition_roles:max{cluster="c", namespace="n", partition="2"}
            value: 0
      - expr: cluster:evenkeel_verdict:max
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_verdict:max{cluster="c", namespace="n"}', value: 6 }]

  - name: one thing after another goes wrong
    interval: 1m
    # Each state holds for ten minutes.
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x70
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x70
      - series: evenkeel_partition_balanced{cluster="c", namespace="n", partition="1"}
        values: 1x19 0x9 1x40
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 1x49 0x20
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="1"}
        values: 1x39 0x30
      - series: evenkeel_broker_drained{cluster="c", namespace="n", broker="1"}
        values: 0x9 1x9 0x50
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 0x70
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1"}
        values: 300e3x29 50e6x9 300e3x30
    promql_expr_test:
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 25m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 2 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 35m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 3 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 45m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 4 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 55m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 5 }]

  - name: the only gateway ends, and brokers run on
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x9 stale
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x9 stale
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 1x9 stale
      - series: evenkeel_build_info{cluster="c", namespace="n", component="broker"}
        values: 1x20
      - series: evenkeel_data_disk_full{cluster="c", namespace="n"}
        values: 0x20
    promql_expr_test:
      - expr: cluster:evenkeel_down:bool
        eval_time: 5m
        exp_samples: [{ labels: 'cluster:evenkeel_down:bool{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 8 }]

  - name: one scrape of the only gateway fails, and of the broker that leads all that is written to
    interval: 15s
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway", instance="g"}
        values: 1x11 stale 1x10
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", instance="g", partition="1"}
        values: 1x11 stale 1x10
      - series: evenkeel_build_info{cluster="c", namespace="n", component="broker", instance="busy"}
        values: 1x11 stale 1x10
      - series: evenkeel_build_info{cluster="c", namespace="n", component="broker", instance="idle"}
        values: 1x22
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="raft-partition", instance="busy"}
        values: 0+1500e3x11 stale 19500e3+1500e3x10
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="raft-partition", instance="idle"}
        values: 0x22
    promql_expr_test:
      - expr: cluster:evenkeel_down:bool
        eval_time: 3m
        exp_samples: [{ labels: 'cluster:evenkeel_down:bool{cluster="c", namespace="n"}', value: 0 }]
      - expr: round(cluster:atomix_append_entries_data_rate:rate1m)
        eval_time: 3m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 100000 }]

  - name: a broker with a full disk leads, until one with room can
    interval: 1m
    input_series:
      - series: atomix_role{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", instance="full"}
        values: 3x9 1x10
      - series: zeebe_health{cluster="c", namespace="n", physicalTenant="default", partitionGroupName="raft-partition", partition="1", instance="full"}
        values: 0x9 1x10
      - series: atomix_role{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", instance="other"}
        values: 1x9 3x10
      - series: zeebe_health{cluster="c", namespace="n", physicalTenant="default", partitionGroupName="raft-partition", partition="1", instance="other"}
        values: 1x20
      - series: evenkeel_data_disk_full{cluster="c", namespace="n", instance="full"}
        values: 1x20
      - series: evenkeel_data_disk_full{cluster="c", namespace="n", instance="other"}
        values: 0x20
    promql_expr_test:
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 7 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 4 }]

  - name: a leader takes no writes, since the disks of its followers hang, until one of them answers
    interval: 1m
    input_series:
      - series: atomix_role{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", instance="leader"}
        values: 3x20
      - series: zeebe_health{cluster="c", namespace="n", physicalTenant="default", partitionGroupName="raft-partition", partition="1", instance="leader"}
        values: 0x9 1x10
      - series: evenkeel_data_disk_hangs{cluster="c", namespace="n", instance="leader"}
        values: 0x20
      - series: evenkeel_data_disk_hangs{cluster="c", namespace="n", instance="follower"}
        values: 1x20
    promql_expr_test:
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 7 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 4 }]

  - name: a broker has damaged something on its disk and ends
    interval: 1m
    input_series:
      - series: evenkeel_state_damaged{cluster="c", namespace="n", instance="damaged"}
        values: 0x5 1 stale
      - series: evenkeel_state_damaged{cluster="c", namespace="n", instance="other"}
        values: 0x30
    promql_expr_test:
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_verdict:max + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 4 }]

  - name: safe to rebalance, until each reason not to in its turn
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x90
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x9 1x9 3x60
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1"}
        values: 8388608x19 8388609x9 8388608x60
      - series: evenkeel_rebalance_active{cluster="c", namespace="n"}
        values: 0x29 1x9 0x50
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 0x39 1x9 0x50
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="1"}
        values: 1x49 0x9 1x30
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", partition="1"}
        values: 1x90
      - series: evenkeel_data_disk_full{cluster="c", namespace="n"}
        values: 0x69 1x20
    promql_expr_test:
      - expr: cluster:evenkeel_rebalance_active:max
        eval_time: 35m
        exp_samples: [{ labels: 'cluster:evenkeel_rebalance_active:max{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 5m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 15m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 25m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 35m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 45m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 55m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 65m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_rebalance_safe:bool + 0
        eval_time: 75m
        exp_samples: [{ labels: '{cluster="c", namespace="n"}', value: 0 }]

  - name: rates, quantiles and ratios
    interval: 15s
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", component="gateway"}
        values: 1x400
      - series: evenkeel_build_info{cluster="c", namespace="n", component="broker", instance="a"}
        values: 1x400
      - series: evenkeel_build_info{cluster="c", namespace="n", component="broker", instance="b"}
        values: 1x400
      # 10 KB and 60 KB a second: together more than a cluster at rest.
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="raft-partition", instance="a"}
        values: 0+150e3x400
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="raft-partition", instance="b"}
        values: 0+900e3x400
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="system", instance="b"}
        values: 0+900e3x400
      - series: atomix_append_entries_data_rate_total{cluster="c", namespace="n", partitionGroupName="raft-partition", instance="zeebe"}
        values: 0+900e3x400
      - series: evenkeel_non_replicated_bytes{cluster="c", namespace="n", partitionGroupName="raft-partition", partition="1", follower="1", pod="leader"}
        values: 7x400
      - series: evenkeel_verdict{cluster="c", namespace="n"}
        values: 2x400
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", partition="1", broker="0"}
        values: 3x400
      - series: evenkeel_rebalance_active{cluster="c", namespace="n"}
        values: 0x400
      - series: evenkeel_ownership_paused{cluster="c", namespace="n"}
        values: 0x400
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", broker="1"}
        values: 1x400
      - series: evenkeel_gateway_requests_total{cluster="c", namespace="n", method="Put", status="OK"}
        values: 0+15x400
      - series: evenkeel_gateway_requests_total{cluster="c", namespace="n", method="Get", status="OK"}
        values: 0+30x400
      - series: evenkeel_rebalance_gap_seconds_bucket{cluster="c", namespace="n", le="0.01"}
        values: 0+1x400
      - series: evenkeel_rebalance_gap_seconds_bucket{cluster="c", namespace="n", le="+Inf"}
        values: 0+1x400
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="0.1"}
        values: 0+1x400
      - series: evenkeel_log_fsync_seconds_bucket{cluster="c", namespace="n", pod="p", instance="i", le="+Inf"}
        values: 0+1x400
      - series: evenkeel_data_disk_free_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 25e9x400
      - series: evenkeel_data_disk_size_bytes{cluster="c", namespace="n", pod="p", instance="i"}
        values: 100e9x400
    promql_expr_test:
      - expr: cluster:atomix_append_entries_data_rate:rate1m
        eval_time: 30m
        exp_samples: [{ labels: 'cluster:atomix_append_entries_data_rate:rate1m{cluster="c", namespace="n"}', value: 70000 }]
      - expr: partition:evenkeel_non_replicated_bytes:max
        eval_time: 30m
        exp_samples:
          - labels: partition:evenkeel_non_replicated_bytes:max{cluster="c", namespace="n", partition="1", follower="1"}
            value: 7
      # Load is no obstacle.
      - expr: cluster:evenkeel_rebalance_safe:bool
        eval_time: 30m
        exp_samples: [{ labels: 'cluster:evenkeel_rebalance_safe:bool{cluster="c", namespace="n"}', value: 1 }]
      - expr: cluster:evenkeel_gateway_requests:rate5m
        eval_time: 30m
        exp_samples:
          - labels: cluster:evenkeel_gateway_requests:rate5m{cluster="c", namespace="n", status="OK"}
            value: 3
      - expr: cluster:evenkeel_rebalance_gap_seconds:p99_rate1h
        eval_time: 90m
        exp_samples: [{ labels: 'cluster:evenkeel_rebalance_gap_seconds:p99_rate1h{cluster="c", namespace="n"}', value: 0.0099 }]
      - expr: round(instance:evenkeel_log_fsync_seconds:p99_rate5m, 0.001)
        eval_time: 30m
        exp_samples: [{ labels: '{cluster="c", namespace="n", pod="p", instance="i"}', value: 0.099 }]
      - expr: instance:evenkeel_data_disk_free:ratio
        eval_time: 30m
        exp_samples:
          - labels: instance:evenkeel_data_disk_free:ratio{cluster="c", namespace="n", pod="p", instance="i"}
            value: 0.25

  - name: a broker that only its own gateway reaches counts as down
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", instance="b0"}
        values: 1x5
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", instance="b0", partition="1", broker="0"}
        values: 1x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b0", broker="0"}
        values: 1x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b0", broker="1"}
        values: 0x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b0", broker="2"}
        values: 0x5
      - series: evenkeel_build_info{cluster="c", namespace="n", instance="b1"}
        values: 1x5
      - series: zeebe_gateway_topology_partition_roles{cluster="c", namespace="n", instance="b1", partition="1", broker="0"}
        values: 0x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b1", broker="0"}
        values: 0x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b1", broker="1"}
        values: 1x5
      - series: evenkeel_broker_reachable{cluster="c", namespace="n", instance="b1", broker="2"}
        values: 1x5
    promql_expr_test:
      - expr: instance:evenkeel_gateway_in_minority:bool
        eval_time: 3m
        exp_samples:
          - labels: instance:evenkeel_gateway_in_minority:bool{cluster="c", namespace="n", instance="b0"}
            value: 1
          - labels: instance:evenkeel_gateway_in_minority:bool{cluster="c", namespace="n", instance="b1"}
            value: 0
      - expr: cluster:evenkeel_brokers_away:sum
        eval_time: 3m
        exp_samples:
          - labels: cluster:evenkeel_brokers_away:sum{cluster="c", namespace="n"}
            value: 1
      - expr: broker:zeebe_gateway_topology_partition_roles:max
        eval_time: 3m
        exp_samples:
          - labels: broker:zeebe_gateway_topology_partition_roles:max{cluster="c", namespace="n", partition="1", broker="0"}
            value: 0
