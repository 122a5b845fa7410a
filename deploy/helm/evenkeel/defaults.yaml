# values.schema.json checks every key. docs/operations/kubernetes.md is the manual.

image:
  repository: evenkeel
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Name of the cluster in its data and in metrics. Must not change once there is data.
clusterId: production
clusterDomain: cluster.local
# Listen on IPv6 as well as IPv4. Needed where pods have only IPv6 addresses.
ipv6: false

# Replaces the prefix of all objects' names. Must not change once there is data.
fullnameOverride: ""
# Stops all brokers and gateways. Their volumes are kept.
stopped: false

# By default, a Job puts a new CA, certificates and tokens into the Secret NAME-security, and a CronJob renews the
# certificates.
security:
  # Further names and addresses for the gateways' generated certificate, such as a load balancer's.
  extraHosts: []
  # If the cluster has data and that Secret has lost its CA, none is created. To allow it, set this to the revision
  # that the refusal names, or to 1 for `helm template`.
  newCaInRevision: 0
  # Renders that Secret, empty, where pruning would delete it. If a tool that replaces objects empties it, the Job or
  # the CronJob refills it from a copy. Turn this off for such a tool.
  renderSecret: true
  # Your own Secret instead, with ca.crt, broker.crt, broker.key, gateway.crt, gateway.key, tokens and
  # operator.token. serviceMonitor also needs prometheus.token, and a restore restore.tokenKey. Processes pick up
  # changed files by themselves.
  existingSecret: ""
  # No TLS and no authentication. Only for namespaces in which everybody is trusted.
  insecure: false

# The account of brokers, gateways and backups.
serviceAccount:
  create: true
  # Defaults to the prefix of all names, or without `create` to "default".
  name: ""
  annotations: {}
rbac:
  # Creates roles, and accounts for the Jobs. Otherwise all pods use serviceAccount, and you grant its access.
  create: true

# For all pods. broker, gateway and jobs take the same keys: their maps are merged into these, and their lists
# appended.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
affinity: {}
tolerations: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  runAsNonRoot: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }

broker:
  # An upgrade adds or decommissions brokers to match this, and applies the replication factor.
  replicas: 3
  # Twice the number splits every partition while the cluster serves. Nothing undoes that, not even a rollback.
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
  # Example: { limits: { threads: 4 }, exporters: [{ name: files, kind: json-lines, directory: /var/lib/evenkeel/exports }] }
  # These files share the volume with the data: remove them once they are collected. A broker removes the oldest
  # when the volume is nearly full, and health then warns.
  settings: {}
  # ConfigMap whose ca.crt is the CA for exporters' https receivers. In the exporter's settings, refer
  # to it with ca_file: /etc/evenkeel/exporters/ca.crt
  exportersCa: ""
  # Secret with exporters' tokens and headers. In the exporter's settings, refer to its keys with
  # token_file or headers_file: /etc/evenkeel/exporter-secrets/KEY
  exportersSecret: ""
  # Each broker's zone is the value of this label of its node, such as topology.kubernetes.io/zone. That needs a
  # ClusterRole to read nodes.
  zoneLabel: ""
  # Or the brokers take these zones in turn, by ordinal. That does not affect where their pods run.
  zones: []
  # How long a pod that is scaled away without the chart's hook keeps running for its replicas to move.
  decommissionSeconds: 1800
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
  # After a failed upgrade, --reuse-values brings back the size from before it, so a smaller one is refused. To
  # shrink all the same, set this to the revision that the refusal names.
  shrinkInRevision: 0
  # How many brokers voluntary disruptions may take away at a time.
  maxUnavailable: 1

gateway:
  # Runs a gateway inside each broker instead of a Deployment. Only `service`, and the sections routing, limits and
  # rebalance of `settings`, apply then.
  embedded: false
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

# The pods of all Jobs, and of `helm test`.
jobs:
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 1Gi }

# The CronJob or Deployment NAME-backup. NAME-restore, NAME-dry-run and NAME-save-N are suspended, and only templates
# for Jobs. NAME-save-N saves the volume of the stopped broker N to the backup volume, as JOB.jsonl.zst.
backup:
  enabled: false
  schedule: "0 2 * * *"
  # Instead of the schedule, a Deployment follows the cluster, and stores its changes `every` so often.
  follow: false
  every: 1m
  # How many of this cluster's backups, or chains of them, are kept.
  keep: 7
  # A backup that takes longer fails, so that it does not block the next.
  deadlineSeconds: 43200
  # The volume NAME-backup, which outlasts the release.
  size: 20Gi
  className: ""
  # Your own claim instead.
  existingClaim: ""
restore:
  # A file on the backup volume. Defaults to the newest backup.
  file: ""
  # Files there that Jobs from NAME-save-N have written. Each partition gets the latest state of these and the backup.
  disks: []
  # If it is unknown which of them is later, the restore refuses and offers two paths. This one then wins.
  prefer: ""
  # The last backup at or before this time, such as 2027-01-05T14:03:00Z.
  until: ""
  # The start of a UUID, if the volume has backups of several lost clusters.
  cluster: ""
  # Restores into a cluster that has records.
  overwrite: false
  # The Secret's key with the token. Co-located prefixes need the roles write and operate. Defaults to
  # restore_job.token, or to app.token in your own Secret.
  tokenKey: ""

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
