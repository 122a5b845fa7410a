# values.schema.json checks every key.

image:
  repository: evenkeel
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Name of the cluster in its data and in metrics. Must not change once there is data.
clusterId: production
clusterDomain: cluster.local

security:
  # Secret with ca.crt, broker.crt, broker.key, gateway.crt, gateway.key, tokens and operator.token, and for
  # serviceMonitor also prometheus.token. deploy/README.md explains how to create it. Processes pick up
  # changed files by themselves.
  existingSecret: ""
  # No TLS and no authentication. Only for namespaces in which everybody is trusted.
  insecure: false

broker:
  # The numbers of brokers, partitions and replicas must not change once there is data.
  replicas: 3
  partitions: 12
  replicationFactor: 3
  storage:
    size: 20Gi
    # Defaults to the cluster's storage class.
    className: ""
  resources:
    requests: { cpu: "1", memory: 1Gi }
    limits: { memory: 2Gi }
  # Keys from `evenkeel broker --help` beyond those that the chart sets, by section.
  # Example: { limits: { threads: 4 }, exporters: [{ name: files, kind: json-lines, directory: /var/lib/evenkeel/exports, files_max: 2 }] }
  # These files share the volume with the data: over time, each broker has files_max files of 64 MiB for every
  # partition.
  settings: {}
  # ConfigMap whose ca.crt is the CA for exporters' https receivers. In the exporter's settings, refer
  # to it with ca_file: /etc/evenkeel/exporters/ca.crt
  exportersCa: ""
  # How long a stopping broker waits for previously restarted brokers to catch up. It then transfers its
  # leaders and stops.
  drainSeconds: 120
  # How long a start may take: the broker replays its WAL, and checks all data if any was corrupt.
  startupSeconds: 3600
  # Whether brokers may share a zone if they could be spread more evenly.
  zoneSpread: ScheduleAnyway
  # Whether brokers may share a node. If not, there must be at least as many nodes as brokers.
  hostSpread: DoNotSchedule
  # An upgrade while a broker is not ready could stop another one, and is refused. To allow the one upgrade
  # that is meant to repair it, set this to that upgrade's revision, which the refusal names.
  upgradeWhileUnready: 0
  # How many brokers voluntary disruptions may take away at a time.
  maxUnavailable: 1
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

gateway:
  replicas: 2
  resources:
    requests: { cpu: 500m, memory: 256Mi }
    # The gateway's memory budgets grow with this limit up to 4Gi. Beyond that, only the number of partitions
    # that may be watched grows.
    limits: { memory: 2Gi }
  settings: {}
  zoneSpread: ScheduleAnyway
  maxUnavailable: 1
  service:
    # With any other type, the monitoring port gets a separate Service within the cluster.
    type: ClusterIP
    annotations: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# Who may connect. Brokers can only be reached by gateways and by each other.
networkPolicy:
  enabled: true
  # Peers from which clients connect, written like `from` in a NetworkPolicy. If empty, everybody can reach
  # the gateways.
  clients: []
  # Peers that scrape metrics, in the same form. If empty, everybody can reach the monitoring ports.
  monitoring: []

# For the Prometheus Operator, which must be installed.
serviceMonitor:
  enabled: false
  # 30s at most: the rules calculate rates over one minute, which must contain two scrapes.
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  # The URL at which you serve docs/runbooks. Alerts link to it, and it links to the rest of docs and to
  # deploy, which must be served beside docs.
  runbooks: https://evenkeel.example.net/docs/runbooks
# A ConfigMap that Grafana's sidecar picks up.
grafanaDashboard:
  enabled: false
  labels: { grafana_dashboard: "1" }
