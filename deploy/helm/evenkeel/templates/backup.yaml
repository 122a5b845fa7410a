{{- include "evenkeel.defaults" . }}
{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- /* A CronJob's name has at most 52 characters. */}}
{{- $name := include "evenkeel.name" . | trunc 44 | trimSuffix "-" }}
{{- $claim := $backup.existingClaim | default (print $name "-backup") }}
{{- $isFollowing := and $backup.follow (not .Values.stopped) }}
{{- /* The volume may be mounted on only one node. */}}
{{- $task := dict "root" . "component" "restore" "token" "restore_job.token" "claim" $claim "beside" (ternary "follower" "" $isFollowing) }}
{{- if or .Values.restore.tokenKey .Values.security.existingSecret }}
{{- $_ := set $task "token" (.Values.restore.tokenKey | default "app.token") }}
{{- end }}
{{- $args := list "backup" "--directory=/backup" (printf "--keep=%d" (int $backup.keep)) }}
{{- if $backup.follow }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  replicas: {{ ternary 1 0 $isFollowing }}
  # A directory has one follower.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "evenkeel.selector" . | nindent 6 }}
      app.kubernetes.io/component: follower
  {{- $args = concat $args (list "--follow" (print "--every=" $backup.every)) }}
  {{- /* With the second token, `kubectl exec` restores a prefix. */}}
  {{- $follower := dict "root" . "token" "operator.token" "claim" $claim "component" "follower" "args" $args "restartPolicy" "Always" "moreKeys" (without (list $task.token) "operator.token") }}
  template: {{- include "evenkeel.task" $follower | nindent 4 }}
{{- else }}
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
      template: {{- include "evenkeel.task" (dict "root" . "component" "backup" "args" $args "token" "operator.token" "claim" $claim) | nindent 8 }}
{{- end }}
---
{{- $restore := list "restore" (print "/backup/" .Values.restore.file) }}
{{- range $flag, $value := pick .Values.restore "until" "cluster" "prefer" }}
{{- with $value }}{{ $restore = append $restore (printf "--%s=%s" $flag .) }}{{ end }}
{{- end }}
{{- range .Values.restore.disks }}{{ $restore = append $restore (print "--survivors=/backup/" .) }}{{ end }}
# A Job in the release would run again with later upgrades.
{{ include "evenkeel.manualJob" (list (print $name "-restore") (set $task "args" (ternary (append $restore "--overwrite") $restore .Values.restore.overwrite))) }}
---
# Checks the same file and token while the cluster that is to be replaced still has its data.
{{ include "evenkeel.manualJob" (list (print $name "-dry-run") (set $task "args" (concat $restore (list "--dry-run" "--as-if-empty")))) }}
{{- $save := list "backup" "/backup/$(JOB_NAME).jsonl.zst" "--data-directory=/var/lib/evenkeel/broker" }}
{{- range $node := until (int .Values.broker.replicas) }}
---
# Saves the volume of a stopped broker, without a cluster. A file is never replaced, so it has the name of its Job.
{{- $saving := dict "root" $ "component" "save" "args" $save "claim" $claim "brokerClaim" (printf "data-%s-broker-%d" (include "evenkeel.name" $) $node) }}
{{ include "evenkeel.manualJob" (list (printf "%s-save-%d" ($name | trunc 43 | trimSuffix "-") $node) $saving) }}
{{- end }}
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
{{- if not $isFollowing }}
---
# Most storage classes bind a claim only when a pod uses it. Without this one, `helm --wait` would wait for the
# first backup.
{{ include "evenkeel.job" (dict "root" . "component" "bind" "args" (list "version") "claim" $claim) }}
{{- end }}
{{- end }}
{{- end }}
