{{/* Leaves space for "-broker" and a hash: the pods of a StatefulSet carry all of it in a label of at most 63
     characters. */}}
{{- define "evenkeel.name" -}}
{{- ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "evenkeel.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "evenkeel.labels" -}}
{{ include "evenkeel.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "evenkeel.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "evenkeel.scheme" -}}
{{ if .Values.security.insecure }}http{{ else }}https{{ end }}
{{- end }}

{{/* All brokers as NODE_ID=HOST:PORT. */}}
{{- define "evenkeel.brokerList" -}}
{{- range $node := until (int .Values.broker.replicas) }}{{ if $node }},{{ end }}{{ $node }}={{ include "evenkeel.name" $ }}-broker-{{ $node }}.{{ include "evenkeel.name" $ }}-broker.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:26501{{ end }}
{{- end }}

{{/* The host at which clients inside the cluster find the gateways. */}}
{{- define "evenkeel.gatewayHost" -}}
{{ include "evenkeel.name" . }}-gateway.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The host of their monitoring port: a separate Service if the main one can be reached from outside. */}}
{{- define "evenkeel.gatewayMonitoringHost" -}}
{{ include "evenkeel.name" . }}-gateway{{ if ne .Values.gateway.service.type "ClusterIP" }}-monitoring{{ end }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The values that must not change once there is data, in the form for `--set`. */}}
{{- define "evenkeel.layout" -}}
clusterId={{ .Values.clusterId }}
{{- range list "replicas" "partitions" "replicationFactor" }},broker.{{ . }}={{ index $.Values.broker . | int }}{{ end }}
{{- end }}

{{/* The settings for one kind of process as TOML: the chart's own, overridden by those in the values. Takes
     (list context kind). */}}
{{- define "evenkeel.settings" -}}
{{- $values := (index . 0).Values }}
{{- $own := dict "network" (dict "host" "0.0.0.0" "insecure" $values.security.insecure) }}
{{- if not $values.security.insecure }}
{{- $_ := set $own "tls" (dict "certificate_file" "/etc/evenkeel/security/tls.crt" "key_file" "/etc/evenkeel/security/tls.key" "ca_file" "/etc/evenkeel/security/ca.crt") }}
{{- $_ := set $own "auth" (dict "tokens_file" "/etc/evenkeel/security/tokens") }}
{{- end }}
{{- $called := list (include "evenkeel.gatewayHost" (index . 0)) (include "evenkeel.gatewayMonitoringHost" (index . 0)) | uniq }}
{{- if eq (index . 1) "broker" }}
{{- $called = regexFindAll "[a-z][^:]*" (include "evenkeel.brokerList" (index . 0)) -1 }}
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
{{ $key }} = {{ include "evenkeel.value" $value }}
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

{{- define "evenkeel.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
fsGroupChangePolicy: OnRootMismatch
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "evenkeel.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities: { drop: [ALL] }
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{/* A probe for one health group. Takes (list context group). */}}
{{- define "evenkeel.probe" -}}
httpGet:
  path: /actuator/health/{{ index . 1 }}
  port: monitoring
  scheme: {{ include "evenkeel.scheme" (index . 0) | upper }}
{{- end }}

{{/* Certificate, key and tokens for one kind of process. Takes (list context kind keys). */}}
{{- define "evenkeel.secretVolume" -}}
- name: security
  secret:
    secretName: {{ (index . 0).Values.security.existingSecret }}
    # Only readable, and only by owner and group.
    defaultMode: 0440
    items:
      {{- range index . 2 }}
      - { key: {{ . }}, path: {{ . | replace (printf "%s." (index $ 1)) "tls." }} }
      {{- end }}
{{- end }}
