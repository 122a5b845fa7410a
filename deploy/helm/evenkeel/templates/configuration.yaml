{{- include "evenkeel.defaults" . }}
# A Secret, because an exporter's URL may contain a password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "evenkeel.name" . }}-settings
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
stringData:
  broker.toml: |
    {{- include "evenkeel.settings" (list . "broker") | nindent 4 }}
  gateway.toml: |
    {{- include "evenkeel.settings" (list . "gateway") | nindent 4 }}
---
# The size of the cluster. What the scale Job learns is in NAME-broker-state, which Helm never replaces.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "evenkeel.name" . }}-broker
  labels: {{- include "evenkeel.labels" . | nindent 4 }}
data:
  brokers: {{ include "evenkeel.brokerList" . | quote }}
  partitions: {{ int .Values.broker.partitions | quote }}
  replicas: {{ int .Values.broker.replicas | quote }}
  replicationFactor: {{ int .Values.broker.replicationFactor | quote }}
  revision: {{ quote .Release.Revision }}
  security: {{ include "evenkeel.security" . }}
  {{- if include "evenkeel.startsOver" . }}
  awaitRestore: "true"
  {{- end }}
  {{- if include "evenkeel.hasLostClaims" . }}
  # Until the scale Job has moved it to NAME-broker-state.
  join: {{ regexReplaceAll "[0-9]+=" (include "evenkeel.brokerList" .) "" | quote }}
  lostClaims: "true"
  {{- end }}
