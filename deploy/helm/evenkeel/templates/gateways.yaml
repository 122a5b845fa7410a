{{- include "evenkeel.defaults" . }}
{{- $pod := include "evenkeel.podValues" (list . "gateway") | fromYaml }}
{{- $name := printf "%s-gateway" (include "evenkeel.name" .) }}
{{- $embedded := .Values.gateway.embedded }}
{{- if not $embedded }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  replicas: {{ ternary 0 .Values.gateway.replicas .Values.stopped }}
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels: {{- include "evenkeel.podLabels" (list . $pod "gateway") | nindent 8 }}
      annotations:
        checksum/settings: {{ include "evenkeel.settings" (list . "gateway") | sha256sum }}
        {{- with $pod.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ include "evenkeel.account" . }}
      automountServiceAccountToken: false
      # The gateway continues to serve for network.leave_delay, 5 min at most, and exits by itself within 20 s
      # after that.
      {{- $delay := include "evenkeel.leaveDelay" . }}
      terminationGracePeriodSeconds: {{ add (ternary (trimSuffix "s" $delay) 300 (regexMatch "^[0-9]+s$" $delay)) 25 }}
      {{- include "evenkeel.podSpec" (list . $pod) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ .Values.gateway.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: gateway
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
              app.kubernetes.io/component: gateway
      containers:
        - name: gateway
          {{- include "evenkeel.container" (list . $pod .Values.gateway.resources) | nindent 10 }}
          args: [gateway, --config, /etc/evenkeel/gateway.toml]
          env:
            - name: EVENKEEL_CLUSTER_BROKERS
              valueFrom: { configMapKeyRef: { name: {{ include "evenkeel.name" . }}-broker, key: brokers } }
            - name: EVENKEEL_ROUTING_AWAIT_RESTORE
              valueFrom: { configMapKeyRef: { name: {{ include "evenkeel.name" . }}-broker, key: awaitRestore, optional: true } }
            {{- with $pod.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: grpc, containerPort: 26500 }
            - { name: http, containerPort: 8080 }
            - { name: monitoring, containerPort: 9600 }
          startupProbe:
            {{- include "evenkeel.probe" (list . "startup") | nindent 12 }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 30
          # Requests can be forwarded, because a leader or most brokers can be reached.
          readinessProbe:
            {{- include "evenkeel.probe" (list . "readiness") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 5
          # This process makes progress, with or without brokers.
          livenessProbe:
            {{- include "evenkeel.probe" (list . "liveness") | nindent 12 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          volumeMounts:
            - { name: configuration, mountPath: /etc/evenkeel/gateway.toml, subPath: gateway.toml, readOnly: true }
            {{- if not .Values.security.insecure }}
            - { name: security, mountPath: /etc/evenkeel/security, readOnly: true }
            {{- end }}
            {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: configuration
          secret: { secretName: {{ include "evenkeel.name" . }}-settings }
        {{- if not .Values.security.insecure }}
        {{- include "evenkeel.secretVolume" (list . (list "ca.crt" "gateway.crt" "gateway.key" "tokens")) | nindent 8 }}
        {{- end }}
        {{- with $pod.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
---
{{- $inside := eq .Values.gateway.service.type "ClusterIP" }}
# The address for clients and operators. One leaderless partition makes its brokers unready, and their embedded
# gateways must still serve the others.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  {{- with .Values.gateway.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector: {{- include "evenkeel.selector" . | nindent 4 }}
    app.kubernetes.io/component: {{ include "evenkeel.gatewayPods" . }}
  publishNotReadyAddresses: {{ $embedded }}
  ports:
    - {{ include "evenkeel.servicePort" (list . "grpc" 26500 (ternary "gateway" "grpc" $embedded)) }}
    - {{ include "evenkeel.servicePort" (list . "http" 8080 "http") }}
    {{- if $inside }}
    - {{ include "evenkeel.servicePort" (list . "monitoring" 9600 "monitoring") }}
    {{- else }}
---
# Probes need connections to this port. If anybody could fill it from outside, healthy gateways would be
# restarted.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-monitoring
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  selector: {{- include "evenkeel.selector" . | nindent 4 }}
    app.kubernetes.io/component: {{ include "evenkeel.gatewayPods" . }}
  publishNotReadyAddresses: {{ $embedded }}
  ports:
    - {{ include "evenkeel.servicePort" (list . "monitoring" 9600 "monitoring") }}
    {{- end }}
{{- if not $embedded }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  maxUnavailable: {{ .Values.gateway.maxUnavailable }}
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: gateway
{{- end }}
