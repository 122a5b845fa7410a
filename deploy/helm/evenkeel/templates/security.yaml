{{- include "evenkeel.defaults" . }}
{{- if eq (include "evenkeel.security" .) "generated" }}
{{- $secret := include "evenkeel.secretName" . }}
{{- $set := printf "%s-broker" (include "evenkeel.name" .) }}
{{- $existing := include "evenkeel.existing" . | fromJson }}
{{- /* The Job below creates the Secret, so Helm neither stores nor replaces a key. Without access to Kubernetes it is
       rendered, empty: earlier charts have rendered it, and pruning deletes what is rendered no more. A tool that
       replaces objects would empty it, so the Job keeps a copy that no manifest has. */}}
{{- $hasCopy := and .Values.security.renderSecret (not $existing.hasAccess) }}
{{- if $hasCopy }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
  annotations:
    # Like the volumes, so that clients' tokens still work after a reinstall.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
{{- end }}
{{- $account := include "evenkeel.jobAccount" (list . "secret") }}
{{- if .Values.rbac.create }}
---
{{- $rules := list (dict "resource" "secrets" "names" (list $secret (print $secret "-copy")) "verbs" (list "get" "create" "patch" "update")) }}
{{- $rules = append $rules (dict "resource" "configmaps" "names" (list $set (print $set "-state")) "verbs" (list "get")) }}
{{- $rules = append $rules (dict "resource" "statefulsets" "name" $set "verbs" (list "get")) }}
{{ include "evenkeel.role" (dict "root" . "name" $account "createsAccount" true "rules" $rules) }}
{{- end }}
---
{{- $local := list "localhost" "127.0.0.1" "::1" }}
{{- $domain := include "evenkeel.brokerDomain" . }}
{{- $brokers := concat (list (print "*." $domain) $domain) $local }}
{{- $service := printf "%s-gateway" (include "evenkeel.name" .) }}
{{- $spaced := printf "%s.%s" $service .Release.Namespace }}
{{- $monitoring := printf "%s-monitoring.%s.svc.%s" $service .Release.Namespace .Values.clusterDomain }}
{{- $gateways := concat (list (include "evenkeel.gatewayHost" .) (print $spaced ".svc") $spaced $service $monitoring) $local .Values.security.extraHosts | uniq }}
{{- if .Values.gateway.embedded }}{{ $brokers = concat $brokers $gateways | uniq }}{{ end }}
{{- $args := list "kubernetes" "secret" $secret (join "," $brokers | print "--broker-hosts=") (join "," $gateways | print "--gateway-hosts=") }}
{{- /* Apple's systems refuse certificates of more than 825 days. */}}
{{- $env := dict "EVENKEEL_CLI_KUBERNETES_SECRET_VALID_FOR" "730d" "EVENKEEL_CLI_KUBERNETES_SECRET_STATEFUL_SET" $set }}
{{- if $hasCopy }}{{ $_ := set $env "EVENKEEL_CLI_KUBERNETES_SECRET_COPY" (print $secret "-copy") }}{{ end }}
{{- $first := ternary (dict "EVENKEEL_CLI_KUBERNETES_SECRET_NEW_CA" "true") dict (not (empty (include "evenkeel.permitsNewCa" .))) }}
{{- /* A rendered manifest is always of revision 1. */}}
{{- $runsFor := ternary (toString .Release.Revision) (toJson .Values) (not (empty $existing.hasAccess)) }}
{{ include "evenkeel.job" (dict "root" . "component" "secret" "args" $args "env" (merge $first $env) "account" $account "runsFor" $runsFor) }}
---
# Renews the certificates after half of their time, also while the cluster is stopped. It also keeps the copy current.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "evenkeel.name" . }}-renew
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
spec:
  schedule: {{ ternary "*/10 * * * *" "17 3 * * *" (not (empty $hasCopy)) | quote }}
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 3
      template: {{- include "evenkeel.task" (dict "root" . "component" "renew" "args" (append $args "--renew-only") "env" $env "account" $account) | nindent 8 }}
{{- end }}
