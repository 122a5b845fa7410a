{{- include "evenkeel.defaults" . }}
{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- /* A CronJob's name has at most 52 characters. */}}
{{- $name := include "evenkeel.name" . | trunc 44 | trimSuffix "-" }}
{{- $claim := $backup.existingClaim | default (print $name "-backup") }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  suspend: {{ .Values.stopped }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      {{- $args := list "backup" "--directory=/backup" (printf "--keep=%d" (int $backup.keep)) }}
      template: {{- include "evenkeel.task" (dict "root" . "component" "backup" "args" $args "token" "operator.token" "claim" $claim) | nindent 8 }}
---
# Never scheduled: `kubectl create job --from` runs it. A Job in the release would run again with later upgrades.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-restore
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  # The 31st of February.
  schedule: "0 0 31 2 *"
  suspend: true
  jobTemplate:
    spec:
      # A second attempt would only be refused, because the first has written records.
      backoffLimit: 0
      {{- $args = list "restore" (print "/backup/" .Values.restore.file) (ternary "--overwrite" "" .Values.restore.overwrite) | compact }}
      template: {{- include "evenkeel.task" (dict "root" . "component" "restore" "args" $args "token" "app.token" "claim" $claim) | nindent 8 }}
{{- if not $backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: { requests: { storage: {{ $backup.size }} } }
---
# Most storage classes bind a claim only when a pod uses it. Without this one, `helm --wait` would wait for the
# first backup.
{{ include "evenkeel.job" (dict "root" . "component" "bind" "args" (list "version") "claim" $claim) }}
{{- end }}
{{- end }}
