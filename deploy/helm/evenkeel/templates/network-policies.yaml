{{- include "evenkeel.defaults" . }}
{{- if .Values.networkPolicy.enabled }}
{{- $name := include "evenkeel.name" . }}
{{- /* Istio's ambient mode tunnels connections to all ports of a pod through this one. It is not opened to everybody
       merely because the monitoring port is, since that would lift the other rules within the mesh. */}}
{{- $tunnel := "{ port: 15008, protocol: TCP }" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-broker
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
  policyTypes: [Ingress]
  ingress:
    # Brokers and gateways of this release.
    - from:
        - podSelector:
            matchLabels: {{- include "evenkeel.selector" . | nindent 14 }}
            matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [broker, gateway] }]
      ports: [{ port: grpc, protocol: TCP }, {{ $tunnel }}]
    # Metrics scrapers. Probes come from the node, which is always allowed.
    - ports: [{ port: monitoring, protocol: TCP }{{ if .Values.networkPolicy.monitoring }}, {{ $tunnel }}{{ end }}]
      {{- with .Values.networkPolicy.monitoring }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-gateway
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: {{ include "evenkeel.gatewayPods" . }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 26500, protocol: TCP }, { port: http, protocol: TCP }, {{ $tunnel }}]
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        # This release's Jobs, and brokers, which ask for the restart risk before they stop.
        - podSelector:
            matchLabels: {{- include "evenkeel.selector" $ | nindent 14 }}
      {{- end }}
    - ports: [{ port: monitoring, protocol: TCP }{{ if .Values.networkPolicy.monitoring }}, {{ $tunnel }}{{ end }}]
      {{- with .Values.networkPolicy.monitoring }}
      from:
        {{- toYaml . | nindent 8 }}
        # Commands in this release's pods ask for health and metrics.
        - podSelector:
            matchLabels: {{- include "evenkeel.selector" $ | nindent 14 }}
      {{- end }}
{{- end }}
