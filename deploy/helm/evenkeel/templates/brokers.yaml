{{- include "evenkeel.defaults" . }}
{{- include "evenkeel.checkValues" . }}
{{- include "evenkeel.checkUpgrade" . }}
{{- $name := printf "%s-broker" (include "evenkeel.name" .) }}
{{- $broker := .Values.broker }}
{{- $pod := include "evenkeel.podValues" (list . "broker") | fromYaml }}
{{- $zoned := or $broker.zones $broker.zoneLabel }}
{{- /* A spread constraint would need the number of brokers for this, so that scaling would restart them. */}}
{{- if eq $broker.hostSpread "DoNotSchedule" }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $brokers := set (include "evenkeel.selector" . | fromYaml) "app.kubernetes.io/component" "broker" }}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $brokers) }}
{{- $anti := $pod.affinity.podAntiAffinity | default dict }}
{{- $_ := set $pod.affinity "podAntiAffinity" (set $anti $key (append (get $anti $key | default list) $apart)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
spec:
  serviceName: {{ $name }}
  replicas: {{ ternary 0 $broker.replicas .Values.stopped }}
  # A partition needs a majority, so a broker that was started alone would never become ready. Updates still
  # replace one broker at a time, and wait until it is ready, which means that it has caught up.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  # The data is kept, whatever happens to the set.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
  template:
    metadata:
      labels: {{- include "evenkeel.podLabels" (list . $pod "broker") | nindent 8 }}
      annotations:
        # Changed settings replace the pods. The partitions and the replication factor change while they run.
        checksum/settings: {{ regexReplaceAll "\n(partitions|replication_factor) = [0-9]+" (include "evenkeel.settings" (list . "broker")) "" | sha256sum }}
        {{- with $pod.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      # To read this StatefulSet before a stop, and the node's zone.
      serviceAccountName: {{ include "evenkeel.account" . }}
      automountServiceAccountToken: true
      # The longest that the preStop hook waits. The broker then transfers its leaders (10 s) and closes its WAL
      # (5 s), and exits within 20 s.
      terminationGracePeriodSeconds: {{ add $broker.decommissionSeconds $broker.drainSeconds (ternary 60 40 .Values.gateway.embedded) }}
      {{- include "evenkeel.podSpec" (list . $pod) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ $broker.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: broker
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: broker
      {{- if $zoned }}
      initContainers:
        - name: zone
          {{- include "evenkeel.container" (list . $pod $broker.resources) | nindent 10 }}
          args:
            - kubernetes
            - zone
            - /etc/evenkeel/broker.toml
            - /etc/evenkeel/zoned/broker.toml
            {{- if $broker.zones }}
            - --zones={{ join "," $broker.zones }}
            - --broker=$(ORDINAL)
            {{- else }}
            - --label={{ $broker.zoneLabel }}
            - --node=$(NODE)
            {{- end }}
          env:
            - name: ORDINAL
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - name: NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          volumeMounts:
            - { name: configuration, mountPath: /etc/evenkeel/broker.toml, subPath: broker.toml, readOnly: true }
            - { name: zoned, mountPath: /etc/evenkeel/zoned }
      {{- end }}
      containers:
        - name: broker
          {{- include "evenkeel.container" (list . $pod $broker.resources) | nindent 10 }}
          args: [broker, --config, /etc/evenkeel/{{ if $zoned }}zoned/{{ end }}broker.toml]
          # EVENKEEL_CLUSTER_JOIN, once the cluster has formed.
          envFrom: [{ configMapRef: { name: {{ $name }}-state, optional: true } }]
          env:
            # The node id is the pod's ordinal.
            - name: EVENKEEL_CLUSTER_NODE_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: EVENKEEL_NETWORK_ADVERTISED_ADDRESS
              value: $(POD_NAME).{{ include "evenkeel.brokerDomain" . }}
            # By reference, so that scaling restarts no broker.
            - name: EVENKEEL_CLUSTER_BROKERS
              valueFrom: { configMapKeyRef: { name: {{ $name }}, key: brokers } }
            # Where release 0.3.0 and a reinstall with lost claims keep it, until the scale Job has moved it.
            - name: EVENKEEL_CLUSTER_JOIN
              valueFrom: { configMapKeyRef: { name: {{ $name }}, key: join, optional: true } }
            # Only after starting over. By reference, so that the next upgrade restarts no broker.
            - name: EVENKEEL_GATEWAY_ROUTING_AWAIT_RESTORE
              valueFrom: { configMapKeyRef: { name: {{ $name }}, key: awaitRestore, optional: true } }
            # For commands in this pod, including the preStop hook: the broker itself if no gateway responds.
            - name: EVENKEEL_CLI_PRE_STOP_BROKER_MONITORING
              value: {{ include "evenkeel.scheme" . }}://$(POD_NAME).{{ include "evenkeel.brokerDomain" . }}:9600
            {{- include "evenkeel.clientEnv" (list . "operator.token") | nindent 12 }}
            {{- with $pod.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: grpc, containerPort: 26501 }
            - { name: monitoring, containerPort: 9600 }
            {{- if .Values.gateway.embedded }}
            - { name: gateway, containerPort: 26500 }
            - { name: http, containerPort: 8080 }
            {{- end }}
          lifecycle:
            preStop:
              exec:
                # Waits until there is no restart risk, so that a rolling update continues only once the
                # previous broker has caught up. A pod that is scaled away waits until it holds no replicas.
                command:
                  - /evenkeel
                  - pre-stop
                  - --for-at-most={{ int $broker.drainSeconds }}s
                  - --stateful-set={{ $name }}
                  - --decommission-for-at-most={{ int $broker.decommissionSeconds }}s
          # Succeeds once the WAL has been replayed.
          startupProbe:
            {{- include "evenkeel.probe" (list . "startup") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: {{ div (add $broker.startupSeconds 4) 5 }}
          # Every replica has caught up, and can serve or name the leader. Updates and disruptions wait for this;
          # traffic does not depend on it.
          readinessProbe:
            {{- include "evenkeel.probe" (list . "readiness") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 5
          # This process makes progress, with or without a quorum.
          livenessProbe:
            {{- include "evenkeel.probe" (list . "liveness") | nindent 12 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
            # A hung broker neither transfers its leaders nor handles SIGTERM.
            terminationGracePeriodSeconds: 30
          volumeMounts:
            - { name: configuration, mountPath: /etc/evenkeel/broker.toml, subPath: broker.toml, readOnly: true }
            {{- if $zoned }}
            - { name: zoned, mountPath: /etc/evenkeel/zoned, readOnly: true }
            {{- end }}
            {{- if not .Values.security.insecure }}
            - { name: security, mountPath: /etc/evenkeel/security, readOnly: true }
            {{- end }}
            {{- if $broker.exportersCa }}
            - { name: exporters, mountPath: /etc/evenkeel/exporters, readOnly: true }
            {{- end }}
            {{- if $broker.exportersSecret }}
            - { name: exporter-secrets, mountPath: /etc/evenkeel/exporter-secrets, readOnly: true }
            {{- end }}
            - { name: data, mountPath: /var/lib/evenkeel }
            # For `evenkeel restore -` and `evenkeel import`.
            - { name: tmp, mountPath: /tmp }
            {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: configuration
          secret: { secretName: {{ include "evenkeel.name" . }}-settings }
        - { name: tmp, emptyDir: {} }
        {{- if $zoned }}
        - { name: zoned, emptyDir: { medium: Memory } }
        {{- end }}
        {{- if not .Values.security.insecure }}
        {{- include "evenkeel.secretVolume" (list . (list "ca.crt" "broker.crt" "broker.key" "tokens" "operator.token") (list "app.token" "restore_job.token")) | nindent 8 }}
        {{- end }}
        {{- with $broker.exportersCa }}
        - name: exporters
          configMap: { name: {{ . }} }
        {{- end }}
        {{- with $broker.exportersSecret }}
        - name: exporter-secrets
          secret: { secretName: {{ . }}, defaultMode: 0440 }
        {{- end }}
        {{- with $pod.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "evenkeel.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $broker.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ $broker.storage.size }} } }
---
# Lets brokers find each other even before they are ready, because they need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "evenkeel.selector" . | nindent 4 }}
    app.kubernetes.io/component: broker
  ports:
    - {{ include "evenkeel.servicePort" (list . "grpc" 26501 "grpc") }}
    - {{ include "evenkeel.servicePort" (list . "monitoring" 9600 "monitoring") }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
spec:
  # Counted from all brokers of the cluster. `maxUnavailable` would be counted from the size to which the set
  # was last scaled, so that brokers removed by scaling would not count as unavailable.
  minAvailable: {{ max 0 (sub $broker.replicas $broker.maxUnavailable) }}
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
