{{/* Not empty for the version of a release before 0.8.0, which this chart neither runs nor upgrades while it runs. */}}
{{- define "evenkeel.isTooOld" -}}
{{ if regexMatch "^v?0\\.[1-7]\\." . }}true{{ end }}
{{- end }}

{{/* Refuses values that cannot work together. */}}
{{- define "evenkeel.checkValues" -}}
{{- $broker := .Values.broker }}
{{- $cluster := dig "settings" "cluster" dict $broker }}
{{- if gt (int $broker.replicationFactor) (int $broker.replicas) }}
{{- fail (printf "broker.replicationFactor = %d: there are only %d brokers; set at most that, or raise broker.replicas" (int $broker.replicationFactor) (int $broker.replicas)) }}
{{- end }}
{{- if and .Values.security.insecure .Values.security.existingSecret }}
{{- fail "security.insecure and security.existingSecret are both set; remove one of them" }}
{{- end }}
{{- if gt (list $broker.zones $broker.zoneLabel $cluster.zone | compact | len) 1 }}
{{- fail "broker.zones, broker.zoneLabel and broker.settings.cluster.zone exclude each other; set only one of them" }}
{{- end }}
{{- if include "evenkeel.isTooOld" (toString .Values.image.tag) }}
{{- fail (printf "image.tag = %s: this chart runs release 0.8.0 or later; add --set image.tag=%s" (toString .Values.image.tag) .Chart.AppVersion) }}
{{- end }}
{{- if regexMatch "^0\\.[1-4]([^0-9]|$)" (toString $cluster.version_max) }}
{{- fail (printf "broker.settings.cluster.version_max = %v: brokers need cluster version 0.5; remove the key from your values. Helm keeps it with --reuse-values, so use --reset-then-reuse-values instead, and add --set broker.settings.cluster.version_max=null" $cluster.version_max) }}
{{- end }}
{{- if and .Values.backup.follow (not .Values.backup.enabled) }}
{{- fail "backup.follow needs backups; add --set backup.enabled=true" }}
{{- end }}
{{- /* The checks below and the Jobs go by the values. */}}
{{- range list (list "id" "clusterId" .Values.clusterId) (list "partitions" "broker.partitions" $broker.partitions) (list "replication_factor" "broker.replicationFactor" $broker.replicationFactor) }}
{{- if and (hasKey $cluster (first .)) (ne (get $cluster (first .) | toString) (last . | toString)) }}
{{- fail (printf "broker.settings.cluster.%s differs from %s; remove it, and set only the latter" (first .) (index . 1)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The objects that the next check reads, as JSON. Without access to Kubernetes, there are none. */}}
{{- define "evenkeel.existing" -}}
{{- $name := include "evenkeel.name" . }}
{{- $space := .Release.Namespace }}
{{- $config := lookup "v1" "ConfigMap" $space (printf "%s-broker" $name) }}
{{- $applied := dig "data" "revision" (sub .Release.Revision 1) $config | int }}
{{- $sets := lookup "apps/v1" "StatefulSet" $space "" }}
{{- $secret := lookup "v1" "Secret" $space (printf "%s-security" $name) }}
{{- dict
    "hasAccess" (not (empty $sets))
    "hasCa" (dig "data" "ca.crt" "" $secret | empty | not)
    "sets" $sets.items
    "pods" (lookup "v1" "Pod" $space "").items
    "claims" (lookup "v1" "PersistentVolumeClaim" $space "").items
    "config" $config.data
    "state" (lookup "v1" "ConfigMap" $space (printf "%s-broker-state" $name)).data
    "status" (lookup "v1" "Secret" $space (printf "sh.helm.release.v1.%s.v%d" .Release.Name $applied) | dig "metadata" "labels" "status" "")
    "settings" (lookup "v1" "Secret" $space (printf "%s-settings" $name)).data
  | toJson }}
{{- end }}

{{/* Not empty if the user asks for a new CA, or for the generated Secret in place of other security. */}}
{{- define "evenkeel.permitsNewCa" -}}
{{- $existing := include "evenkeel.existing" . | fromJson }}
{{- /* The chart of 0.1.0 generated nothing, and did not record that. */}}
{{- $before := ($existing.config | default dict).security | default (ternary "generated" "other" (empty $existing.settings)) }}
{{- if or (ne $before "generated") (eq (int .Values.security.newCaInRevision) (int .Release.Revision)) }}true{{ end }}
{{- end }}

{{/* Not empty if a new release finds some claims of an earlier one, but not most. Charts before 0.5.0 lose
     NAME-broker-state in an uninstall, so the brokers with new volumes would bootstrap another cluster unless they are told to join. */}}
{{- define "evenkeel.hasLostClaims" -}}
{{- $existing := include "evenkeel.existing" . | fromJson }}
{{- $config := $existing.config | default dict }}
{{- $wanted := int .Values.broker.replicas }}
{{- $kept := 0 }}
{{- range $existing.claims }}
{{- if and (regexMatch (printf "^data-%s-broker-[0-9]+$" (include "evenkeel.name" $)) .metadata.name) (not .metadata.deletionTimestamp) }}
{{- if lt (regexFind "[0-9]+$" .metadata.name | int) $wanted }}{{ $kept = add1 $kept | int }}{{ end }}
{{- end }}
{{- end }}
{{- if or (and (not $config) $kept (lt (mul 2 $kept) $wanted)) (and $config.lostClaims $config.join) }}true{{ end }}
{{- end }}

{{/* Not empty if a new release starts over: it has no broker's claim, and names a backup or follows a release that took some. */}}
{{- define "evenkeel.startsOver" -}}
{{- $existing := include "evenkeel.existing" . | fromJson }}
{{- $name := include "evenkeel.name" . }}
{{- $isSuccessor := or $existing.hasCa (pick .Values.restore "file" "disks" "until" "cluster" | values | compact) }}
{{- $hasData := false }}
{{- range $existing.claims }}
{{- if eq .metadata.name (printf "%s-backup" ($name | trunc 44 | trimSuffix "-")) }}{{ $isSuccessor = true }}{{ end }}
{{- if and (regexMatch (printf "^data-%s-broker-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) }}{{ $hasData = true }}{{ end }}
{{- end }}
{{- if and .Values.backup.enabled $isSuccessor (not $hasData) (not $existing.config) }}true{{ end }}
{{- end }}

{{/* Refuses an install or upgrade that would stop brokers which the others need, or that the data does not fit.
     Each refusal names a way on. */}}
{{- define "evenkeel.checkUpgrade" -}}
{{- $existing := include "evenkeel.existing" . | fromJson }}
{{- $name := printf "%s-broker" (include "evenkeel.name" .) }}
{{- $broker := .Values.broker }}
{{- $wanted := int $broker.replicas }}
{{- $config := $existing.config | default dict }}
{{- $formed := or (hasKey $config "join") (hasKey ($existing.state | default dict) "EVENKEEL_CLUSTER_JOIN") }}
{{- $settings := get ($existing.settings | default dict) "broker.toml" | b64dec }}
{{- /* Permission is given to a single revision, since Helm may keep the value for all later ones. */}}
{{- $permitted := eq (int $broker.upgradeWhileUnready) (int .Release.Revision) }}
{{- $permit := printf "--set broker.upgradeWhileUnready=%d" .Release.Revision }}
{{- $restart := "add --set stopped=true, which stops all brokers and keeps their volumes, and then upgrade again with stopped=false" }}

{{- /* The number of brokers so far. Earlier charts have it only in their StatefulSet. */}}
{{- $size := int $config.replicas }}
{{- $chartRelease := "" }}
{{- $selector := include "evenkeel.selector" . | fromYaml }}
{{- range $existing.sets }}
{{- if eq .metadata.name $name }}
{{- $chartRelease = dig "metadata" "labels" "app.kubernetes.io/version" "" . }}
{{- $size = $size | default (dig "metadata" "annotations" "evenkeel/layout" "" . | regexFind "replicas=[0-9]+" | trimPrefix "replicas=" | int) }}
{{- else if deepEqual $selector (pick (.metadata.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance") }}
{{- fail (printf "fullnameOverride: the volumes belong to the StatefulSet %s, so its name must not change; add --set fullnameOverride=%s" .metadata.name (trimSuffix "-broker" .metadata.name)) }}
{{- end }}
{{- end }}
{{- $volumes := 0 }}
{{- range $existing.claims }}
{{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) }}
{{- $volumes = regexFind "[0-9]+$" .metadata.name | add1 | max $volumes | int }}
{{- end }}
{{- end }}
{{- /* Brokers that are about to be removed need not be ready. */}}
{{- $staying := min $wanted ($size | default $wanted) | int }}
{{- $running := false }}
{{- $ready := 0 }}
{{- range $pod := $existing.pods }}
{{- if and (regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) }}
{{- $running = true }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") (lt (regexFind "[0-9]+$" $pod.metadata.name | int) $staying) }}
{{- $ready = add1 $ready | int }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A broker that is terminating counts too, since no new one may start beside it. */}}
{{- range $pod := $existing.pods }}
{{- if and (regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name) (not $.Values.stopped) }}
{{- /* An image whose tag is no version is taken for the release of the chart that has installed it. */}}
{{- $release := $chartRelease }}
{{- range $pod.spec.containers }}
{{- if eq .name "broker" }}{{ $release = regexFind ":v?[0-9]+\\.[0-9]+\\.[0-9]+[^/]*$" .image | trimPrefix ":" | splitList "@" | first | default $release }}{{ end }}
{{- end }}
{{- $hold := regexFind "\nversion_max = \"?0\\.[1-4]\\b" $settings | regexFind "0\\.[1-4]" }}
{{- if or $hold (include "evenkeel.isTooOld" $release) }}
{{- fail (printf "%s runs release %s%s, and a rolling upgrade needs 0.8.0 or later at cluster version 0.5. Take a backup, which is the only way back, and add --set stopped=true, which stops all brokers and gateways and keeps their volumes. Once their pods are gone, upgrade again with stopped=false. See \"Upgrade from a release before 0.8.0\" in docs/releases.md" .metadata.name $release (empty $hold | ternary "" (print " at cluster version " $hold))) }}
{{- end }}
{{- end }}
{{- end }}

{{- if and (eq (include "evenkeel.security" .) "generated") (not $existing.hasCa) (or $formed $ready (and $volumes (not $config))) (not (include "evenkeel.permitsNewCa" .)) }}
{{- fail (printf "the Secret %s has no ca.crt, and a new CA would lock out the clients of the existing data; restore the Secret from a copy. If there is none, add --set security.newCaInRevision=%d%s" (include "evenkeel.secretName" .) .Release.Revision (ternary ",stopped=true, and then upgrade again with stopped=false" "" $running)) }}
{{- end }}

{{- /* Values with which no broker has ever started may be corrected. */}}
{{- if and $settings (or $formed $ready (and $volumes (not $running))) }}
{{- $before := list }}
{{- range list (list "id" "clusterId" .Values.clusterId) (list "partitions" "broker.partitions" (int $broker.partitions)) (list "replication_factor" "broker.replicationFactor" (int $broker.replicationFactor)) }}
{{- $stored := regexFind (printf "\n%s = [^\n\\[]+" (first .)) $settings | splitList " = " | last | trimAll "\"" }}
{{- $doubles := and (eq (first .) "partitions") (eq (mul 2 (int $stored)) (int64 $broker.partitions)) }}
{{- if and (ne $stored (last . | toString)) (not (and $formed (or $doubles (eq (first .) "replication_factor")))) }}
{{- $before = append $before (printf "%s=%s" (index . 1) $stored) }}
{{- end }}
{{- end }}
{{- with $before }}
{{- fail (printf "once there is data, clusterId must not change, and broker.partitions can only double. That and another broker.replicationFactor need all brokers to have run this release; add --set %s" (join "," .)) }}
{{- end }}
{{- end }}

{{- if and $size (ne $size $wanted) (not $formed) }}
{{- fail (printf "broker.replicas = %d: the cluster can be scaled only after all its %d brokers have run this release, and the scale Job has seen that; add --set broker.replicas=%d, and scale afterwards. If they never will, uninstall the release, which keeps its volumes, and install it again" $wanted $size $size) }}
{{- else if and (lt $wanted $size) (or .Values.stopped (not $running)) }}
{{- fail (printf "broker.replicas = %d: brokers can be decommissioned only while the cluster runs; add --set broker.replicas=%d, and scale afterwards" $wanted $size) }}
{{- else if and (lt $wanted $size) (regexMatch "^(failed|pending)" (toString $existing.status)) (ne (int $broker.shrinkInRevision) (int .Release.Revision)) }}
{{- fail (printf "broker.replicas = %d: the upgrade to %d brokers failed or timed out, so --reuse-values takes the number from before it; add --set broker.replicas=%d to keep them. To decommission them, set broker.shrinkInRevision=%d" $wanted $size $size .Release.Revision) }}
{{- else if and (not $size) $volumes (ne $volumes $wanted) (not $permitted) }}
{{- fail (printf "broker.replicas = %d: there are volumes of %d brokers; add --set broker.replicas=%d, and scale afterwards. Or delete those claims data-%s-N that hold no data, as after a decommission. If a claim was lost, set broker.upgradeWhileUnready=%d" $wanted $volumes $volumes $name .Release.Revision) }}
{{- end }}

{{- if and $running $settings (not .Values.stopped) }}
{{- /* Brokers would be restarted one after the other, and could not talk to the rest. */}}
{{- $security := $config.security | default (ternary "existing" "insecure" (contains "\n[tls]" $settings)) }}
{{- if ne $security (include "evenkeel.security" .) }}
{{- fail (printf "security changes from %s to %s, and brokers of both kinds do not speak to each other; keep the earlier values of security, or %s" $security (include "evenkeel.security" .) $restart) }}
{{- end }}
{{- /* An update begins with the highest ordinal, whatever the state of the lower ones, and waits until that pod is
       ready. So it may stop a second broker, and without a majority it never gets further. */}}
{{- if and (lt $ready $staying) (not $permitted) }}
{{- if gt (mul 2 $ready) $staying }}
{{- fail (printf "%d of %d brokers are ready, and an update could stop one of them: wait until all are; if this upgrade is meant to repair the others, add %s" $ready $staying $permit) }}
{{- end }}
{{- fail (printf "%d of %d brokers are ready, too few for a rolling update: wait until all are; if this upgrade is meant to repair them, %s" $ready $staying $restart) }}
{{- end }}
{{- end }}
{{- end }}
