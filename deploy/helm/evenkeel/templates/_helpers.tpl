{{/* Every template begins with this. `helm upgrade --reuse-values` takes the defaults of the earlier chart in
     place of this one's, so the values that are new since then are filled in here. */}}
{{- define "evenkeel.defaults" -}}
{{- range $key, $default := .Files.Get "defaults.yaml" | fromYaml }}
{{- if not (hasKey $.Values $key) }}
{{- $_ := set $.Values $key $default }}
{{- else if has $key (list "security" "serviceAccount" "rbac" "broker" "gateway" "jobs" "backup" "restore") }}
{{- $section := index $.Values $key }}
{{- range $inner, $value := omit $default "resources" }}
{{- if not (hasKey $section $inner) }}{{ $_ := set $section $inner $value }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Leaves space for "-broker" and a hash: the pods of a StatefulSet carry all of it in a label of at most 63
     characters. */}}
{{- define "evenkeel.name" -}}
{{- $derived := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) }}
{{- .Values.fullnameOverride | default $derived | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "evenkeel.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Flux appends +REVISION to a version. */}}
{{- define "evenkeel.labelValue" -}}
{{ regexReplaceAll "[^A-Za-z0-9_.-]" . "_" | trunc 63 | trimAll "-_." | quote }}
{{- end }}

{{/* The component whose pods serve clients. */}}
{{- define "evenkeel.gatewayPods" -}}
{{ ternary "broker" "gateway" .Values.gateway.embedded }}
{{- end }}

{{- define "evenkeel.labels" -}}
{{ include "evenkeel.selector" . }}
app.kubernetes.io/version: {{ include "evenkeel.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "evenkeel.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- end }}

{{- define "evenkeel.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "evenkeel.scheme" -}}
{{ if .Values.security.insecure }}http{{ else }}https{{ end }}
{{- end }}

{{/* A port of a Service. A service mesh takes the names grpc and http for plain text, unless appProtocol says otherwise.
     Takes (list context name port targetPort). */}}
{{- define "evenkeel.servicePort" -}}
{{- $name := index . 1 -}}
{ name: {{ $name }}, port: {{ index . 2 }}, targetPort: {{ last . }}
{{- if not (first .).Values.security.insecure }}, appProtocol: {{ ternary "tls" "https" (eq $name "grpc") }}{{ end }} }
{{- end }}

{{/* The domain of the brokers' pods. */}}
{{- define "evenkeel.brokerDomain" -}}
{{ include "evenkeel.name" . }}-broker.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* All brokers as NODE_ID=HOST:PORT. */}}
{{- define "evenkeel.brokerList" -}}
{{- range $node := until (int .Values.broker.replicas) }}{{ if $node }},{{ end }}{{ $node }}={{ include "evenkeel.name" $ }}-broker-{{ $node }}.{{ include "evenkeel.brokerDomain" $ }}:26501{{ end }}
{{- end }}

{{/* The host at which clients inside the cluster find the gateways. */}}
{{- define "evenkeel.gatewayHost" -}}
{{ include "evenkeel.name" . }}-gateway.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The host of their monitoring port: a separate Service if the main one can be reached from outside. */}}
{{- define "evenkeel.gatewayMonitoringHost" -}}
{{ include "evenkeel.name" . }}-gateway{{ if ne .Values.gateway.service.type "ClusterIP" }}-monitoring{{ end }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Where certificates and tokens come from. */}}
{{- define "evenkeel.security" -}}
{{ if .Values.security.insecure }}insecure{{ else if .Values.security.existingSecret }}existing{{ else }}generated{{ end }}
{{- end }}

{{- define "evenkeel.secretName" -}}
{{ .Values.security.existingSecret | default (printf "%s-security" (include "evenkeel.name" .)) }}
{{- end }}

{{/* The service account of brokers, gateways and backups. */}}
{{- define "evenkeel.account" -}}
{{ .Values.serviceAccount.name | default (ternary (include "evenkeel.name" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{/* The service account of a Job that writes to the Kubernetes API. Takes (list context purpose). */}}
{{- define "evenkeel.jobAccount" -}}
{{- $root := first . }}
{{- ternary (printf "%s-%s" (include "evenkeel.name" $root) (last .)) (include "evenkeel.account" $root) $root.Values.rbac.create }}
{{- end }}
