{{- if gt (int .Values.broker.replicationFactor) (int .Values.broker.replicas) }}
{{- fail (printf "broker.replicationFactor = %d: there are only %d brokers; set at most that, or raise broker.replicas" (int .Values.broker.replicationFactor) (int .Values.broker.replicas)) }}
{{- end }}
{{- $name := printf "%s-broker" (include "evenkeel.name" .) }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $ready := dig "status" "readyReplicas" 0 $running | int }}
{{- /* Nothing moves replicas, and surplus brokers are gone at once. So a cluster that serves keeps the layout
       that it was created with. */}}
{{- $layout := include "evenkeel.layout" . }}
{{- $insecure := toString .Values.security.insecure }}
{{- if $ready }}
{{- $made := dig "metadata" "annotations" "evenkeel/layout" $layout $running }}
{{- if ne $made $layout }}
{{- fail (printf "%s: must not change once there is data; add --set %s" $layout $made) }}
{{- end }}
{{- /* Brokers would be restarted one after the other, and could not talk to the rest. */}}
{{- if ne (dig "metadata" "annotations" "evenkeel/insecure" $insecure $running) $insecure }}
{{- fail (printf "security.insecure = %s: brokers with and without TLS do not speak to each other; stop all of them first, which keeps their volumes: kubectl -n %s delete statefulset %s --cascade=foreground" $insecure .Release.Namespace $name) }}
{{- end }}
{{- end }}
{{- /* An update begins with the highest ordinal, whatever the state of the lower ones: if one broker is away, it
       would stop another. Permission for that is given to a single revision, since Helm may keep the value for
       all later ones. */}}
{{- if and $running (ne (int .Values.broker.upgradeWhileUnready) (int .Release.Revision)) }}
{{- $brokers := int $running.spec.replicas }}
{{- if lt $ready $brokers }}
{{- fail (printf "%d of %d brokers are ready, and an update could stop one of them: wait until all are; if this upgrade is meant to repair the others, add --set broker.upgradeWhileUnready=%d" $ready $brokers .Release.Revision) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
  annotations:
    # What the next upgrade must not change.
    evenkeel/layout: {{ $layout | quote }}
    evenkeel/insecure: {{ $insecure | quote }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.broker.replicas }}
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
      # Without the chart's version: a new version alone is no reason to restart anything.
      labels: {{- include "evenkeel.selector" . | nindent 8 }}
        app.kubernetes.io/component: broker
      annotations:
        # Changed settings replace the pods.
        checksum/settings: {{ include "evenkeel.settings" (list . "broker") | sha256sum }}
        {{- with .Values.broker.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Before SIGTERM, the broker's peers get {{ .Values.broker.drainSeconds }} s to catch up. It then transfers its
      # leaders (10 s) and closes its WAL (5 s), and exits within 20 s.
      terminationGracePeriodSeconds: {{ add .Values.broker.drainSeconds 40 }}
      securityContext: {{- include "evenkeel.podSecurity" . | nindent 8 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ .Values.broker.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: broker
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: {{ .Values.broker.hostSpread }}
          {{- if eq .Values.broker.hostSpread "DoNotSchedule" }}
          # Otherwise only existing nodes count, and all brokers would fit on a single one.
          minDomains: {{ .Values.broker.replicas }}
          {{- end }}
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: broker
      {{- with .Values.broker.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.broker.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      containers:
        - name: broker
          image: {{ include "evenkeel.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [broker, --config, /etc/evenkeel/broker.toml]
          env:
            # The node id is the pod's ordinal.
            - name: EVENKEEL_CLUSTER_NODE_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - name: EVENKEEL_CLUSTER_BROKERS
              value: {{ include "evenkeel.brokerList" . | quote }}
            # For commands in this pod, including the preStop hook: the gateway that serves them, and the
            # broker itself if no gateway does.
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: EVENKEEL_CLI_PRE_STOP_BROKER_MONITORING
              value: {{ include "evenkeel.scheme" . }}://$(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:9600
            - name: EVENKEEL_GATEWAY
              value: {{ include "evenkeel.gatewayHost" . }}:26500
            {{- if ne .Values.gateway.service.type "ClusterIP" }}
            - name: EVENKEEL_MONITORING
              value: {{ include "evenkeel.scheme" . }}://{{ include "evenkeel.gatewayMonitoringHost" . }}:9600
            {{- end }}
            {{- if not .Values.security.insecure }}
            - { name: EVENKEEL_CA, value: /etc/evenkeel/security/ca.crt }
            - { name: EVENKEEL_TOKEN_FILE, value: /etc/evenkeel/security/operator.token }
            {{- end }}
          ports:
            - { name: grpc, containerPort: 26501 }
            - { name: monitoring, containerPort: 9600 }
          lifecycle:
            preStop:
              exec:
                # Waits until there is no restart risk, so that a rolling update continues only once the
                # previous broker has caught up. Never fails, and takes at most this time, whatever happens to
                # the gateways.
                command: [/evenkeel, pre-stop, --for-at-most, {{ .Values.broker.drainSeconds }}s]
          # Succeeds once the WAL has been replayed.
          startupProbe:
            {{- include "evenkeel.probe" (list . "startup") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: {{ div (add .Values.broker.startupSeconds 4) 5 }}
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
          resources: {{- toYaml .Values.broker.resources | nindent 12 }}
          securityContext: {{- include "evenkeel.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: configuration, mountPath: /etc/evenkeel/broker.toml, subPath: broker.toml, readOnly: true }
            {{- if not .Values.security.insecure }}
            - { name: security, mountPath: /etc/evenkeel/security, readOnly: true }
            {{- end }}
            {{- if .Values.broker.exportersCa }}
            - { name: exporters, mountPath: /etc/evenkeel/exporters, readOnly: true }
            {{- end }}
            - { name: data, mountPath: /var/lib/evenkeel }
      volumes:
        - name: configuration
          secret: { secretName: {{ include "evenkeel.name" . }}-settings }
        {{- if not .Values.security.insecure }}
        {{- include "evenkeel.secretVolume" (list . "broker" (list "ca.crt" "broker.crt" "broker.key" "tokens" "operator.token")) | nindent 8 }}
        {{- end }}
        {{- with .Values.broker.exportersCa }}
        - name: exporters
          configMap: { name: {{ . }} }
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "evenkeel.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.broker.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.broker.storage.size }} } }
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
    - { name: grpc, port: 26501, targetPort: grpc }
    - { name: monitoring, port: 9600, targetPort: monitoring }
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
  minAvailable: {{ max 0 (sub .Values.broker.replicas .Values.broker.maxUnavailable) }}
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
