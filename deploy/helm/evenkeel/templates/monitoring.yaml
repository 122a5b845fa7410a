{{- include "evenkeel.defaults" . }}
{{- $name := include "evenkeel.name" . }}
{{- if .Values.serviceMonitor.enabled }}
{{- range $component := list "broker" (include "evenkeel.gatewayPods" .) | uniq }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  labels: {{- include "evenkeel.labels" $ | nindent 4 }}
    {{- with $.Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "evenkeel.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  endpoints:
    - port: monitoring
      path: /actuator/prometheus
      interval: {{ $.Values.serviceMonitor.interval }}
      scheme: {{ include "evenkeel.scheme" $ }}
      {{- if not $.Values.security.insecure }}
      tlsConfig:
        ca: { secret: { name: {{ include "evenkeel.secretName" $ }}, key: ca.crt } }
        # Pods are scraped at their IP addresses, but certificates contain names. All of them include the
        # service's name.
        serverName: {{ $name }}-{{ $component }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
      authorization:
        credentials: { name: {{ include "evenkeel.secretName" $ }}, key: prometheus.token }
      {{- end }}
      relabelings:
        # For the dashboard's variables. The labels namespace and pod exist already.
        - { targetLabel: cluster, replacement: {{ $.Values.clusterId | quote }} }
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-recording
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "rules/recording.yml" | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-alerts
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "rules/alerts.yml" | replace "https://evenkeel.example.net/docs/runbooks" (.Values.prometheusRule.runbooks | trimSuffix "/") | nindent 2 }}
{{- end }}
{{- if .Values.grafanaDashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    {{- with .Values.grafanaDashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  evenkeel.json: {{ .Files.Get "dashboards/evenkeel.json" | toJson }}
{{- end }}
