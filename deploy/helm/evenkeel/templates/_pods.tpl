{{/* The values for one kind of pod as YAML: those for all pods, and on top of them those of a section. Takes
     (list context section). */}}
{{- define "evenkeel.podValues" -}}
{{- $all := (first .).Values }}
{{- $own := index $all (last .) }}
{{- $merged := dict "priorityClassName" ($own.priorityClassName | default $all.priorityClassName) }}
{{- range list "podLabels" "podAnnotations" "nodeSelector" "affinity" "podSecurityContext" "securityContext" }}
{{- $_ := set $merged . (mergeOverwrite (index $all . | default dict | deepCopy) (index $own . | default dict | deepCopy)) }}
{{- end }}
{{- range list "tolerations" "extraEnv" "extraVolumes" "extraVolumeMounts" }}
{{- $_ := set $merged . (concat (index $all . | default list) (index $own . | default list)) }}
{{- end }}
{{- toYaml $merged }}
{{- end }}

{{/* A pod's labels. They lack the chart's version, which is no reason to restart anything. Takes (list context
     podValues component). */}}
{{- define "evenkeel.podLabels" -}}
{{- $own := set (include "evenkeel.selector" (first .) | fromYaml) "app.kubernetes.io/component" (last .) }}
{{- merge $own (index . 1).podLabels | toYaml }}
{{- end }}

{{/* What the specs of all pods have in common. Takes (list context podValues). */}}
{{- define "evenkeel.podSpec" -}}
{{- $pod := last . -}}
enableServiceLinks: false
securityContext: {{- toYaml $pod.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick $pod "priorityClassName" "nodeSelector" "affinity" "tolerations" }}
{{- with $value }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What all containers have in common. Takes (list context podValues resources). */}}
{{- define "evenkeel.container" -}}
image: {{ include "evenkeel.image" (first .) | quote }}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
securityContext: {{- toYaml (index . 1).securityContext | nindent 2 }}
resources: {{- last . | default dict | toYaml | nindent 2 }}
{{- end }}

{{/* A probe for one health group. Takes (list context group). */}}
{{- define "evenkeel.probe" -}}
httpGet:
  path: /actuator/health/{{ index . 1 }}
  port: monitoring
  scheme: {{ include "evenkeel.scheme" (index . 0) | upper }}
{{- end }}

{{/* The variables with which commands reach the gateways. Takes (list context token). */}}
{{- define "evenkeel.clientEnv" -}}
{{- $root := first . -}}
- name: EVENKEEL_GATEWAY
  value: {{ include "evenkeel.gatewayHost" $root }}:26500
{{- if ne $root.Values.gateway.service.type "ClusterIP" }}
- name: EVENKEEL_MONITORING
  value: {{ include "evenkeel.scheme" $root }}://{{ include "evenkeel.gatewayMonitoringHost" $root }}:9600
{{- end }}
{{- if not $root.Values.security.insecure }}
- { name: EVENKEEL_CA, value: /etc/evenkeel/security/ca.crt }
- { name: EVENKEEL_TOKEN_FILE, value: /etc/evenkeel/security/{{ last . }} }
{{- end }}
{{- end }}

{{/* Files from the Secret with certificates and tokens. Takes (list context keys optionalKeys). */}}
{{- define "evenkeel.secretVolume" -}}
{{- $name := include "evenkeel.secretName" (first .) -}}
- name: security
  projected:
    # Only readable, and only by owner and group.
    defaultMode: 0440
    sources:
      {{- range $optional, $keys := rest . }}
      {{- with $keys }}
      - secret:
          name: {{ $name }}
          optional: {{ eq $optional 1 }}
          items:
            {{- range . }}
            - { key: {{ . }}, path: {{ regexReplaceAll "^(broker|gateway)" . "tls" }} }
            {{- end }}
      {{- end }}
      {{- end }}
{{- end }}

{{/* A pod that runs one command. Takes a dict with root, component and args, and optionally:
     account, to use the Kubernetes API; token, to use the cluster; tokenIsOptional; moreKeys, optional files of the
     Secret; claim, for /backup; env; restartPolicy; beside, a component on whose node it must run; brokerClaim, a
     broker's volume to read. */}}
{{- define "evenkeel.task" -}}
{{- $pod := include "evenkeel.podValues" (list .root "jobs") | fromYaml }}
{{- with .beside }}
{{- $labels := set (include "evenkeel.selector" $.root | fromYaml) "app.kubernetes.io/component" . }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $terms := append (dig "podAffinity" $required list $pod.affinity) $term }}
{{- $_ := set $pod "affinity" (mergeOverwrite $pod.affinity (dict "podAffinity" (dict $required $terms))) }}
{{- end }}
{{- if .brokerClaim }}
{{- /* The volume may be on a node that is reserved for brokers. */}}
{{- $_ := set $pod "tolerations" (concat ($pod.tolerations | default list) (.root.Values.broker.tolerations | default list)) }}
{{- $jobName := dict "fieldRef" (dict "fieldPath" "metadata.labels['batch.kubernetes.io/job-name']") }}
{{- $_ := set $pod "extraEnv" (prepend ($pod.extraEnv | default list) (dict "name" "JOB_NAME" "valueFrom" $jobName)) }}
{{- end }}
{{- $secured := and .token (not .root.Values.security.insecure) -}}
metadata:
  labels: {{- include "evenkeel.podLabels" (list .root $pod .component) | nindent 4 }}
  annotations: {{- toYaml $pod.podAnnotations | nindent 4 }}
spec:
  restartPolicy: {{ .restartPolicy | default "Never" }}
  serviceAccountName: {{ .account | default (include "evenkeel.account" .root) }}
  automountServiceAccountToken: {{ not (empty .account) }}
  {{- include "evenkeel.podSpec" (list .root $pod) | nindent 2 }}
  containers:
    - name: {{ .component }}
      {{- include "evenkeel.container" (list .root $pod .root.Values.jobs.resources) | nindent 6 }}
      args: {{ toJson .args }}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- if or .token .env $pod.extraEnv }}
      env:
        {{- if .token }}{{ include "evenkeel.clientEnv" (list .root .token) | nindent 8 }}{{ end }}
        {{- range $name, $value := .env }}
        - { name: {{ $name }}, value: {{ quote $value }} }
        {{- end }}
        {{- with $pod.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
      volumeMounts:
        - { name: tmp, mountPath: /tmp }
        {{- if $secured }}
        - { name: security, mountPath: /etc/evenkeel/security, readOnly: true }
        {{- end }}
        {{- if .claim }}
        - { name: backup, mountPath: /backup }
        {{- end }}
        {{- if .brokerClaim }}
        - { name: data, mountPath: /var/lib/evenkeel, readOnly: true }
        - { name: scratch, mountPath: /var/tmp }
        {{- end }}
        {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    # In memory, because keys pass through it.
    - { name: tmp, emptyDir: { medium: Memory } }
    {{- if $secured }}
    {{- $keys := list "ca.crt" .token }}
    {{- include "evenkeel.secretVolume" (ternary (list .root list $keys) (list .root $keys .moreKeys) (not (empty .tokenIsOptional))) | nindent 4 }}
    {{- end }}
    {{- with .claim }}
    - { name: backup, persistentVolumeClaim: { claimName: {{ . }} } }
    {{- end }}
    {{- with .brokerClaim }}
    - { name: data, persistentVolumeClaim: { claimName: {{ . }} } }
    # For a copy of the data, so not in memory.
    - { name: scratch, emptyDir: {} }
    {{- end }}
    {{- with $pod.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* A Job for such a pod. It is no hook, so it also runs with --no-hooks and from rendered manifests. Jobs are
     immutable, so its name is a hash: it runs again whenever its pod or the entry `runsFor` changes. */}}
{{- define "evenkeel.job" -}}
{{- $template := include "evenkeel.task" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "evenkeel.name" .root }}-{{ .component }}-{{ print $template .runsFor | sha256sum | trunc 8 }}
  labels: {{- include "evenkeel.labels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  podFailurePolicy:
    rules:
      - { action: Ignore, onPodConditions: [{ type: DisruptionTarget, status: "True" }] }
      # Somebody has cancelled the Job's change, or it needs an operator's consent.
      - { action: FailJob, onExitCodes: { operator: In, values: [6] }, onPodConditions: [] }
  template: {{- $template | nindent 4 }}
{{- end }}

{{/* A CronJob that never runs by itself: `kubectl create job --from` runs its pod. Takes (list name task). */}}
{{- define "evenkeel.manualJob" -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ first . }}
  labels: {{- include "evenkeel.labels" (last .).root | nindent 4 }}
spec:
  # The 31st of February.
  schedule: "0 0 31 2 *"
  suspend: true
  jobTemplate:
    spec:
      # A second attempt at a restore would only be refused, because the first has written records.
      backoffLimit: 0
      template: {{- include "evenkeel.task" (last .) | nindent 8 }}
{{- end }}

{{/* A Role and its binding to a service account. Takes a dict with root, name, account and rules, and optionally
     createsAccount and annotations. */}}
{{- define "evenkeel.role" -}}
{{- $labels := include "evenkeel.labels" .root | fromYaml }}
{{- $metadata := dict "name" .name "labels" $labels "annotations" (.annotations | default dict) | toYaml | nindent 2 }}
{{- if .createsAccount -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata }}
---
{{ end -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata }}
rules:
  {{- range .rules }}
  - apiGroups: [{{ ternary "apps" "" (eq .resource "statefulsets") | quote }}]
    resources: [{{ .resource }}]
    resourceNames: {{ .names | default (list .name) | toJson }}
    verbs: {{ toJson .verbs }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }} }
subjects:
  - { kind: ServiceAccount, name: {{ .account | default .name }}, namespace: {{ .root.Release.Namespace }} }
{{- end }}
