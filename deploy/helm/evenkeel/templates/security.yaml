{{- include "evenkeel.defaults" . }}
{{- if eq (include "evenkeel.security" .) "generated" }}
{{- $secret := include "evenkeel.secretName" . }}
{{- /* The Job below creates the Secret, so Helm neither stores nor replaces a key. That of 0.3 only fills it. */}}
{{- if regexMatch "^v?0\\.3\\." (toString .Values.image.tag) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
  annotations:
    # Like the volumes, so that clients' tokens still work after a reinstall.
    helm.sh/resource-policy: keep
{{- end }}
{{- $account := include "evenkeel.jobAccount" (list . "secret") }}
{{- if .Values.rbac.create }}
---
{{- $rules := list (dict "resource" "secrets" "name" $secret "verbs" (list "get" "create" "patch" "update")) }}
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
{{ include "evenkeel.job" (dict "root" . "component" "secret" "args" $args "account" $account "runsFor" .Release.Revision) }}
{{- end }}
