{{- include "evenkeel.defaults" . }}
{{- $name := printf "%s-broker" (include "evenkeel.name" .) }}
{{- $broker := .Values.broker }}
{{- $readSet := dict "resource" "statefulsets" "name" $name "verbs" (list "get") }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $account := include "evenkeel.jobAccount" (list . "shrink") }}
{{- if .Values.rbac.create }}
{{- $rules := list $readSet (dict "resource" "configmaps" "name" $name "verbs" (list "get")) (dict "resource" "configmaps" "name" (print $name "-state") "verbs" (list "get")) }}
{{ include "evenkeel.role" (dict "root" . "name" $account "createsAccount" true "rules" $rules "annotations" $hook) }}
{{- end }}
---
# Decommissions brokers before their pods are removed. If it fails, the upgrade changes nothing. It runs every
# time, because a rollback and a rendered manifest cannot know the size before them.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "evenkeel.name" . }}-shrink
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
    app.kubernetes.io/component: shrink
  annotations: {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  {{- $args := list "kubernetes" "shrink" $name (printf "--brokers=%d" (int $broker.replicas)) (printf "--replication-factor=%d" (int $broker.replicationFactor)) }}
  {{- /* Before the first upgrade, and in Argo CD before the first sync, the Secret may not exist. */}}
  template: {{- include "evenkeel.task" (dict "root" . "component" "shrink" "args" $args "account" $account "token" "operator.token" "tokenIsOptional" true) | nindent 4 }}
{{- if not .Values.stopped }}
{{- $account = include "evenkeel.jobAccount" (list . "scale") }}
{{- if .Values.rbac.create }}
---
{{- $rules := list $readSet (dict "resource" "configmaps" "name" $name "verbs" (list "get" "update")) (dict "resource" "configmaps" "name" (print $name "-state") "verbs" (list "get" "create" "patch" "update" "delete")) }}
{{- /* To make the claims owners of NAME-state. Some clusters allow that only to those who may delete it. */}}
{{- $claims := list }}
{{- range until (int $broker.replicas) }}{{ $claims = append $claims (printf "data-%s-%d" $name .) }}{{ end }}
{{- $rules = append $rules (dict "resource" "persistentvolumeclaims" "names" $claims "verbs" (list "get")) }}
{{ include "evenkeel.role" (dict "root" . "name" $account "createsAccount" true "rules" $rules) }}
{{- end }}
---
# Adds the brokers of new pods, decommissions those that the hook has not, and doubles the partitions.
{{- $runsFor := list .Release.Revision (pick $broker "replicas" "partitions" "replicationFactor" "zones" "zoneLabel") | toJson }}
{{ include "evenkeel.job" (dict "root" . "component" "scale" "args" (list "kubernetes" "scale" $name) "account" $account "token" "operator.token" "runsFor" $runsFor) }}
{{- end }}
