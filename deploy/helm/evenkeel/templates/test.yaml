{{- include "evenkeel.defaults" . }}
{{- $args := list "health" "--wait-healthy" "--for=2m" }}
{{- $pod := include "evenkeel.task" (dict "root" . "component" "test" "args" $args "token" "operator.token") | fromYaml }}
# `helm test`: a client reaches the gateways through their Service, is let in, and finds every partition healthy.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "evenkeel.name" . }}-test
  labels: {{- toYaml $pod.metadata.labels | nindent 4 }}
  annotations: {{- set $pod.metadata.annotations "helm.sh/hook" "test" | toYaml | nindent 4 }}
spec: {{- toYaml $pod.spec | nindent 2 }}
