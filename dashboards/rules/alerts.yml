# Alerts. Each has a page in docs/runbooks, which leads on to others in docs and deploy; serve both folders beside each other
# where whoever is called can read them, and replace evenkeel.example.net by that address.
groups:
  - name: evenkeel.alerts
    rules:
      # Where nothing is left to look at, all others are silent. A day after the last process was seen nothing is recorded, either.
      - alert: EvenkeelClusterDown
        expr: cluster:evenkeel_down:bool == 1 or absent(cluster:evenkeel_down:bool)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ with $labels.cluster }}Cluster {{ . }}{{ else }}Every cluster{{ end }} is down."
          description: >-
            For two minutes no gateway has answered, or none has found a broker that it could learn the partitions from. Records can be
            neither written nor read.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelClusterDown.md

      - alert: EvenkeelPartitionLeaderless
        expr: partition:zeebe_gateway_topology_partition_roles:max < 3
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Partition {{ $labels.partition }} has no leader.
          description: >-
            No broker has led partition {{ $labels.partition }} for a minute, where an election takes half a second. Its records
            can be neither written nor read; requests wait until they time out.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelPartitionLeaderless.md

      - alert: EvenkeelQuorumMarginZero
        expr: >-
          count by (cluster, namespace) (
          max by (cluster, namespace, partition) (evenkeel_partition_quorum_margin) <= 0
          and on (cluster, namespace, partition)
          broker:zeebe_gateway_topology_partition_roles:max == 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The next loss of a broker stops {{ $value }} partitions.
          description: >-
            {{ $value }} partitions have lost replicas and have just a majority left, or less. Nothing has failed yet for those
            that have one. Do not restart or drain another broker.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelQuorumMarginZero.md

      - alert: EvenkeelLeadersUnbalanced
        expr: cluster:evenkeel_partitions_unbalanced:sum > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions are not led by their primary."
          description: >-
            {{ $value }} partitions have been led by another broker than their primary for 15 minutes. Some brokers do more than
            their share. Nothing moves back by itself unless rebalancing is automatic.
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
          summary: A rebalance is under way and gets nowhere.
          description: >-
            A rebalance run has been under way for ten minutes and no partition came to an end. As long as it lasts no other
            run can start.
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
          summary: A rebalance left partitions where they were, because their primaries lag.
          description: >-
            Within the last 15 minutes a rebalance passed partitions over, or all automatic ones waited: the replica that should lead
            them lacks too much. They stay unbalanced until it has caught up and somebody asks again.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelRebalanceSkippedForLag.md

      - alert: EvenkeelFollowerLag
        expr: max by (cluster, namespace, follower) (partition:evenkeel_non_replicated_bytes:max) > 8388608
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Broker {{ $labels.follower }} lacks more than 8 MiB of a partition, or nobody knows how much.
          description: >-
            That has been so for ten minutes. Broker {{ $labels.follower }} is not given leadership while it lags, and does not help
            the partition survive another loss.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelFollowerLag.md

      - alert: EvenkeelSlowFsync
        expr: instance:evenkeel_log_fsync_seconds:p99_rate5m > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync.
          description: >-
            One sync in a hundred of the log of {{ $labels.instance }} ({{ $labels.pod }}) takes more than 100 ms. Every write
            waits for syncs on a majority of its replicas.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelSlowFsync.md

      # Its broker answers, so no partition counts as having lost a replica; and a sync that never returns is in no quantile.
      - alert: EvenkeelDiskHangs
        expr: evenkeel_data_disk_hangs == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} does not answer.
          description: >-
            For two minutes {{ $labels.instance }} ({{ $labels.pod }}) has been able neither to vote nor to save writes. If most disks
            of a partition hang, it takes no writes. If one of three does, the next loss stops it.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskHangs.md

      # The log grows for hours and is cut again: less than that is no trend, and a restarted pod is a new series.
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
            The disk with the data folder of {{ $labels.instance }} ({{ $labels.pod }}) is nine tenths full, or will be full
            within four hours if it goes on like this, or it has no room for writes any more. Such a broker refuses them.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelDiskFilling.md

      # The broker ends half a minute later, and what is over before somebody is told of it is told to nobody.
      - alert: EvenkeelStateDamaged
        expr: max_over_time(evenkeel_state_damaged[15m]) == 1
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} has damaged something in its state database.
          description: >-
            Do not restart {{ $labels.instance }} ({{ $labels.pod }}): it would not start again. Where all partitions have three replicas it
            ends by itself once the others can do without it. Where it has the only replica of one, make a backup now.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelStateDamaged.md

      - alert: EvenkeelReplicaDiverged
        expr: evenkeel_replica_diverged > 0
        labels:
          severity: critical
        annotations:
          summary: The replica of partition {{ $labels.partition }} on {{ $labels.instance }} differs from the others.
          description: >-
            `evenkeel health` names the side that has to be rebuilt. If it is this one, stop {{ $labels.instance }}
            ({{ $labels.pod }}) and run `evenkeel broker rebuild --config FILE --partition {{ $labels.partition }}`.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelReplicaDiverged.md

      - alert: EvenkeelCertificateExpiring
        expr: evenkeel_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: >-
            A certificate that {{ $labels.instance }} ({{ $labels.pod }}) uses expires within two weeks. After that no new
            connection to it succeeds.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelCertificateExpiring.md

      # Gateways know how many run. Whom Prometheus cannot read has no series that an alert could look at.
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
          summary: Prometheus does not see {{ $value }} of the brokers that run.
          description: >-
            For ten minutes gateways have heard more brokers than Prometheus gets metrics from. Alerts about the disks and
            certificates of the others are silent.
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBrokerNotScraped.md

      # A bad file is tried again every second; one of several that are being replaced fails for a moment.
      - alert: EvenkeelSecurityFileUnusable
        expr: >-
          sum by (cluster, namespace, pod, instance, what)
          (increase(evenkeel_security_reloads_total{outcome="failed"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use a file that was changed: {{ $labels.what }}."
          description: >-
            What {{ $labels.instance }} ({{ $labels.pod }}) read before stays in force, and only until it restarts: with the file as
            it is it will not start.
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
            {{ if $labels.broker }}Broker {{ $labels.broker }} has been drained{{ else }}Rebalancing has been
            paused{{ end }} for four hours.
          description: >-
            {{ if $labels.broker }}Broker {{ $labels.broker }} leads nothing, so the others carry its
            share.{{ else }}No rebalance can start, neither by hand nor by itself.{{ end }} Was the end of the maintenance
            forgotten?
          runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelMaintenanceForgotten.md
