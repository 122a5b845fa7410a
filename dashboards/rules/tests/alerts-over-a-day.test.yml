# promtool test rules: alerts that remember a cluster for a day. To evaluate all rules in each minute of that
# takes about as long as all other tests together, so this looks less often.
rule_files:
  - ../recording.yml
  - ../alerts.yml

evaluation_interval: 5m
# In any other order, alerts would look for series that were recorded too long ago.
group_eval_order: [evenkeel.recording, evenkeel.alerts]

tests:
  - name: first the gateways go, then the brokers, and a day later all is forgotten
    interval: 1m
    input_series:
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="g0", component="gateway"}
        values: 1x30 stale
      - series: evenkeel_partition_quorum_margin{cluster="c", namespace="n", pod="g0", partition="1"}
        values: 1x30 stale
      - series: evenkeel_build_info{cluster="c", namespace="n", pod="b0", component="broker"}
        values: 1x60 stale
    alert_rule_test:
      - eval_time: 30m
        alertname: EvenkeelClusterDown
        exp_alerts: []
      - eval_time: 40m
        alertname: EvenkeelClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations: &down
              summary: Cluster c is down.
              description: &down-description >-
                For two minutes no gateway has responded, or none has reached a broker. All reads and writes fail.
              runbook_url: &down-page https://evenkeel.example.net/docs/runbooks/EvenkeelClusterDown.md
      - eval_time: 20h
        alertname: EvenkeelClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, namespace: "n" }
            exp_annotations: *down
      - eval_time: 30h
        alertname: EvenkeelClusterDown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Every cluster is down.
              description: *down-description
              runbook_url: *down-page

  - name: one cluster is never backed up, and another one is only an hour old
    interval: 5m
    input_series:
      - series: evenkeel_backup_last_success_timestamp_seconds{cluster="c", namespace="n", pod="g0"}
        values: 0x324
      - series: evenkeel_backup_last_success_timestamp_seconds{cluster="new", namespace="n", pod="g0"}
        values: _x312 0x12
    alert_rule_test:
      - eval_time: 25h
        alertname: EvenkeelBackupTooOld
        exp_alerts: []
      - eval_time: 27h
        alertname: EvenkeelBackupTooOld
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, namespace: "n" }
            exp_annotations:
              summary: Cluster c has recorded no backup for 26 hours.
              description: >-
                If its disks are lost now, so is every write since the last backup. Take one, and find out why the
                scheduled ones fail.
              runbook_url: https://evenkeel.example.net/docs/runbooks/EvenkeelBackupTooOld.md
