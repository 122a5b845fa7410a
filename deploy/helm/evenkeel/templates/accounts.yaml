{{- include "evenkeel.defaults" . }}
{{- $name := include "evenkeel.name" . }}
{{- $account := include "evenkeel.account" . }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.serviceAccount.annotations | nindent 4 }}
{{- end }}
{{- if .Values.rbac.create }}
---
{{- $rules := list (dict "resource" "statefulsets" "name" (print $name "-broker") "verbs" (list "get")) }}
{{ include "evenkeel.role" (dict "root" . "name" (print $name "-broker") "account" $account "rules" $rules) }}
{{- if .Values.broker.zoneLabel }}
{{- $role := printf "%s-zone.%s" $name .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects:
  - { kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }} }
{{- end }}
{{- end }}
