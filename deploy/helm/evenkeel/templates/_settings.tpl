{{/* The settings for one kind of process as TOML: the chart's own, overridden by those in the values. Takes
     (list context kind). */}}
{{- define "evenkeel.settings" -}}
{{- $values := (index . 0).Values }}
{{- $own := dict "network" (dict "host" (ternary "::" "0.0.0.0" $values.ipv6) "insecure" $values.security.insecure) }}
{{- if not $values.security.insecure }}
{{- $_ := set $own "tls" (dict "certificate_file" "/etc/evenkeel/security/tls.crt" "key_file" "/etc/evenkeel/security/tls.key" "ca_file" "/etc/evenkeel/security/ca.crt") }}
{{- $_ := set $own "auth" (dict "tokens_file" "/etc/evenkeel/security/tokens") }}
{{- end }}
{{- $called := list (include "evenkeel.gatewayHost" (index . 0)) (include "evenkeel.gatewayMonitoringHost" (index . 0)) | uniq }}
{{- if eq (index . 1) "broker" }}
{{- $called = concat (regexFindAll "[a-z][^:]*" (include "evenkeel.brokerList" (index . 0)) -1) (ternary $called list $values.gateway.embedded) }}
{{- if $values.gateway.embedded }}
{{- $_ := set $own "gateway" (set (pick $values.gateway.settings "routing" "limits" "rebalance" | deepCopy) "enable" true) }}
{{- end }}
{{- $_ := set $own "cluster" (dict "id" $values.clusterId "partitions" $values.broker.partitions "replication_factor" $values.broker.replicationFactor) }}
{{- $_ := set $own "data" (dict "directory" "/var/lib/evenkeel/broker") }}
{{- else }}
{{- $_ := set $own.network "leave_delay" (include "evenkeel.leaveDelay" (index . 0)) }}
{{- end }}
{{- $settings := mergeOverwrite $own (index $values (index . 1)).settings }}
{{- /* Without authentication, configured names exclude all others: add those that the preStop hook uses. */}}
{{- if and $values.security.insecure $settings.network.host_names }}
{{- $_ := set $settings.network "host_names" (concat $settings.network.host_names $called) }}
{{- end }}
{{- range $section, $content := $settings }}
{{- $isList := kindIs "slice" $content }}
{{- range (ternary $content (list $content) $isList) }}
{{ ternary (printf "[[%s]]" $section) (printf "[%s]" $section) $isList }}
{{- range $key, $value := . }}
{{- /* `--set KEY=null` removes a setting. */}}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "evenkeel.value" $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A value as TOML, which is written like JSON except for tables. */}}
{{- define "evenkeel.value" -}}
{{- $parts := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}{{ $parts = append $parts (printf "%s = %s" (toRawJson $key) (include "evenkeel.value" $value)) }}{{ end }}
{{- printf "{ %s }" (join ", " $parts) }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $parts = append $parts (include "evenkeel.value" .) }}{{ end }}
{{- printf "[%s]" (join ", " $parts) }}
{{- else }}
{{- toRawJson . }}
{{- end }}
{{- end }}

{{/* How long a gateway continues to serve: endpoints are updated a moment after a pod gets SIGTERM. */}}
{{- define "evenkeel.leaveDelay" -}}
{{- dig "network" "leave_delay" "5s" .Values.gateway.settings }}
{{- end }}
