{{/*
Names, labels and values that several templates share. A parent chart sees these definitions too,
so their names have a prefix that does not depend on the alias.
*/}}

{{/* Under an alias, the chart's name is the alias. */}}
{{- define "pontoon-redis.name" -}}
{{- $default := eq .Chart.Name "pontoon-redis" | ternary "redis" .Chart.Name -}}
{{- .Values.nameOverride | default $default | trunc 63 | trimSuffix "-" -}}
{{- end }}

{{/* The prefix of every object's name. Parents compute it too, by Helm's usual rule. */}}
{{- define "pontoon-redis.fullname" -}}
{{- $name := include "pontoon-redis.name" . -}}
{{- $joined := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) -}}
{{- .Values.fullnameOverride | default $joined | trunc 63 | trimSuffix "-" -}}
{{- end }}

{{- define "pontoon-redis.namespace" -}}
{{- .Values.namespaceOverride | default .Release.Namespace -}}
{{- end }}

{{/* Takes (list $ VALUE). Parents put templates in values, to refer to their release. */}}
{{- define "pontoon-redis.render" -}}
{{- $text := last . | default "" -}}
{{- if not (kindIs "string" $text) }}{{ $text = toYaml $text }}{{ end -}}
{{- if contains "{{" $text }}{{ tpl $text (first .) }}{{ else }}{{ $text }}{{ end -}}
{{- end }}

{{/* Takes (list $ MAP...), and merges the rendered maps. An earlier map takes precedence. */}}
{{- define "pontoon-redis.merge" -}}
{{- $merged := dict -}}
{{- range compact (rest .) -}}
{{- $merged = merge $merged (include "pontoon-redis.render" (list (first $) .) | fromYaml) -}}
{{- end -}}
{{- toYaml $merged -}}
{{- end }}

{{/* Takes (list $ MAP), and prints the fields that are not empty, each on a new line. */}}
{{- define "pontoon-redis.fields" -}}
{{- range $name, $value := last . }}
{{- if $value }}
{{ $name }}: {{- include "pontoon-redis.render" (list (first $) $value) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Prints the values of the pods as JSON. Bitnami's Sentinel mode reads them from `replica`. */}}
{{- define "pontoon-redis.master" -}}
{{- $master := .Values.master -}}
{{- if (.Values.sentinel).enabled -}}
{{- $own := dict "annotations" (.Values.sentinel.annotations | default dict) -}}
{{- $master = mergeOverwrite (deepCopy $master) (deepCopy (.Values.replica | default dict)) $own -}}
{{- end -}}
{{- toJson $master -}}
{{- end }}

{{/* The same for the witness, without the values that need a client port or room for the data. */}}
{{- define "pontoon-redis.witness" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $witness := omit $master "customLivenessProbe" "customReadinessProbe" "customStartupProbe" "lifecycleHooks" "resources" "resourcesPreset" "sidecars" -}}
{{- range $key, $value := pick .Values.witness "affinity" "nodeSelector" "resources" "tolerations" -}}
{{- if $value }}{{ $_ := set $witness $key $value }}{{ end -}}
{{- end -}}
{{- $persistence := omit $master.persistence "dataSource" -}}
{{- $_ := set $persistence "size" ((.Values.witness.persistence).size | default $persistence.size) -}}
{{- set $witness "persistence" $persistence | toJson -}}
{{- end }}

{{/* The last part of the StatefulSet's name, and the label of its pods. */}}
{{- define "pontoon-redis.component" -}}
{{- if (.Values.sentinel).enabled }}node{{ else }}master{{ end -}}
{{- end }}

{{/* The labels that the servers and the witness share. */}}
{{- define "pontoon-redis.releaseSelector" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $given := include "pontoon-redis.merge" (list . $master.podLabels .Values.commonLabels) | fromYaml -}}
app.kubernetes.io/name: {{ get $given "app.kubernetes.io/name" | default (include "pontoon-redis.name" .) | quote }}
app.kubernetes.io/instance: {{ get $given "app.kubernetes.io/instance" | default .Release.Name | quote }}
{{- end }}

{{/* A StatefulSet's selector cannot change, so this one equals that of Bitnami's chart. */}}
{{- define "pontoon-redis.selector" -}}
{{ include "pontoon-redis.releaseSelector" . }}
app.kubernetes.io/component: {{ include "pontoon-redis.component" . }}
{{- end }}

{{- define "pontoon-redis.witnessSelector" -}}
{{ include "pontoon-redis.releaseSelector" . }}
app.kubernetes.io/component: witness
{{- end }}

{{/* Prints a label selector for all members as JSON. */}}
{{- define "pontoon-redis.memberSelector" -}}
{{- if (.Values.witness).enabled -}}
{{- $components := dict "key" "app.kubernetes.io/component" "operator" "In" "values" (list (include "pontoon-redis.component" .) "witness") -}}
{{- dict "matchLabels" (include "pontoon-redis.releaseSelector" . | fromYaml) "matchExpressions" (list $components) | toJson -}}
{{- else -}}
{{- dict "matchLabels" (include "pontoon-redis.selector" . | fromYaml) | toJson -}}
{{- end -}}
{{- end }}

{{/* Takes (list $ SUFFIX ANNOTATIONS...). */}}
{{- define "pontoon-redis.metadata" -}}
{{- $root := first . -}}
{{- $chart := print "pontoon-redis-" $root.Chart.Version | replace "+" "_" -}}
{{- $standard := dict "app.kubernetes.io/managed-by" $root.Release.Service "helm.sh/chart" $chart -}}
{{- $labels := list $root (include "pontoon-redis.selector" $root) $root.Values.commonLabels $standard -}}
{{- $annotations := concat (list $root) (slice . 2) (list $root.Values.commonAnnotations) -}}
name: {{ print (include "pontoon-redis.fullname" $root) (index . 1) | quote }}
namespace: {{ include "pontoon-redis.namespace" $root | quote }}
labels: {{- include "pontoon-redis.merge" $labels | nindent 2 }}
{{- with include "pontoon-redis.merge" $annotations | fromYaml }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT SUFFIX ANNOTATIONS...), for an object of another component. */}}
{{- define "pontoon-redis.metadataOf" -}}
{{- $metadata := include "pontoon-redis.metadata" (prepend (slice . 2) (first .)) | fromYaml -}}
{{- $_ := set $metadata.labels "app.kubernetes.io/component" (index . 1) -}}
{{- toYaml $metadata -}}
{{- end }}

{{/* Takes (list $ API_VERSION KIND SUFFIX). It prints {} if there is no such object or cluster. */}}
{{- define "pontoon-redis.installed" -}}
{{- $root := first . -}}
{{- $name := print (include "pontoon-redis.fullname" $root) (last .) -}}
{{- lookup (index . 1) (index . 2) (include "pontoon-redis.namespace" $root) $name | toJson -}}
{{- end }}

{{/* The number of nodes, including a witness. */}}
{{- define "pontoon-redis.replicas" -}}
{{- $default := eq .Values.architecture "replication" | ternary 3 1 -}}
{{- if (.Values.sentinel).enabled }}{{ $default = dig "replicaCount" 3 (.Values.replica | default dict) }}{{ end -}}
{{- .Values.replicaCount | default $default -}}
{{- end }}

{{/* The number of nodes that hold data. */}}
{{- define "pontoon-redis.servers" -}}
{{- if (.Values.witness).enabled }}2{{ else }}{{ include "pontoon-redis.replicas" . }}{{ end -}}
{{- end }}

{{- define "pontoon-redis.members" -}}
{{- .Values.group.members | default (include "pontoon-redis.replicas" .) -}}
{{- end }}

{{/* One node runs alone, and keeps only Redis's files, unless a value needs a group of one. */}}
{{- define "pontoon-redis.mode" -}}
{{- $isAlone := and (eq (include "pontoon-redis.replicas" .) "1") (not .Values.group.members) (not (.Values.backup).url) -}}
{{- ternary "alone" "group" $isAlone -}}
{{- end }}

{{/* Bitnami's chart has this Service by default, so an upgrade keeps it for its clients. */}}
{{- define "pontoon-redis.hasReplicasService" -}}
{{- $installed := include "pontoon-redis.installed" (list . "v1" "Service" "-replicas") | fromJson -}}
{{- if and (not (.Values.sentinel).enabled) (or (eq .Values.architecture "replication") $installed) }}true{{ end -}}
{{- end }}

{{/*
Whether a pod asks its server before it stops. A ready pod may still lack data, which matters if
there is only one other copy or no volume, and Kubernetes replaces the witness at the same time.
*/}}
{{- define "pontoon-redis.asksBeforeStop" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- if or (.Values.witness).enabled (not $master.persistence.enabled) }}true{{ end -}}
{{- end }}

{{- define "pontoon-redis.statusPort" -}}
{{- ((.Values.metrics).containerPorts).http | default 9121 -}}
{{- end }}

{{- define "pontoon-redis.dnsPolicy" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $extra := include "pontoon-redis.merge" (list . $master.extraPodSpec) | fromYaml -}}
{{- $policy := coalesce $master.dnsPolicy $extra.dnsPolicy "ClusterFirst" -}}
{{- /* Kubernetes gives a pod in the host's network the host's DNS server. */ -}}
{{- and (eq $policy "ClusterFirst") (not (empty $extra.hostNetwork)) | ternary "Default" $policy -}}
{{- end }}

{{- define "pontoon-redis.peerPort" -}}
{{- add (include "pontoon-redis.master" . | fromJson).containerPorts.redis 10000 -}}
{{- end }}

{{/* The password in the values, if any. */}}
{{- define "pontoon-redis.givenPassword" -}}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) -}}
{{- (.Values.global.redis).password | default .Values.auth.password | default "" -}}
{{- end -}}
{{- end }}

{{- define "pontoon-redis.secretName" -}}
{{- include "pontoon-redis.render" (list . .Values.auth.existingSecret) | default (include "pontoon-redis.fullname" .) -}}
{{- end }}

{{- define "pontoon-redis.secretKey" -}}
{{- $key := and .Values.auth.existingSecret .Values.auth.existingSecretPasswordKey -}}
{{- include "pontoon-redis.render" (list . $key) | default "redis-password" -}}
{{- end }}

{{/*
The content of the password's Secret. A generated password is stored in the values, so that the
Secret and a parent's templates get the same one.
*/}}
{{- define "pontoon-redis.password" -}}
{{- if .Values.auth.enabled -}}
{{- $password := include "pontoon-redis.givenPassword" . -}}
{{- $name := include "pontoon-redis.secretName" . -}}
{{- if not $password -}}
{{- $installed := lookup "v1" "Secret" (include "pontoon-redis.namespace" .) $name -}}
{{- $password = dig "data" (include "pontoon-redis.secretKey" .) "" $installed | b64dec -}}
{{- end -}}
{{- if and (not $password) .Values.auth.existingSecret -}}
{{- fail (printf "The template redis.password cannot read the Secret %q. Create it first, or let the parent chart refer to it with redis.secretName and redis.secretPasswordKey." $name) -}}
{{- end -}}
{{- $_ := set .Values.global "generatedRedisPassword" (.Values.global.generatedRedisPassword | default (randAlphaNum 32)) -}}
{{- $password | default .Values.global.generatedRedisPassword -}}
{{- end -}}
{{- end }}

{{- define "pontoon-redis.groupSecretName" -}}
{{- include "pontoon-redis.render" (list . .Values.group.existingSecret) | default (print (include "pontoon-redis.fullname" .) "-group") -}}
{{- end }}

{{- define "pontoon-redis.tlsSecretName" -}}
{{- include "pontoon-redis.render" (list . (.Values.tls.existingSecret | default .Values.tls.certificatesSecret)) -}}
{{- end }}

{{/* Prints the values of the pods' account as JSON. An existing account takes precedence. */}}
{{- define "pontoon-redis.account" -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- $shared := .Values.serviceAccount | default dict -}}
{{- $own := .Values.master.serviceAccount -}}
{{- $account := dict "name" "default" -}}
{{- if (.Values.sentinel).enabled -}}
{{- /* Bitnami's Sentinel mode has only the shared account. */ -}}
{{- $own = mergeOverwrite (deepCopy $own) $shared -}}
{{- if $own.create }}{{ $account = merge $own (dict "name" $name) }}{{ end -}}
{{- else if $own.create -}}
{{- $account = merge (deepCopy $own) (dict "name" (print $name "-master")) -}}
{{- else if $shared.create -}}
{{- $account = merge (deepCopy $shared) (dict "name" $name) -}}
{{- end -}}
{{- range list $shared $own -}}
{{- if and .name (eq (toString .create) "false") }}{{ $account = dict "name" .name }}{{ end -}}
{{- end -}}
{{- set $account "name" (include "pontoon-redis.render" (list . $account.name)) | toJson -}}
{{- end }}

{{- define "pontoon-redis.pullSecrets" -}}
{{- $secrets := list -}}
{{- range concat ((.Values.global).imagePullSecrets | default list) (.Values.image.pullSecrets | default list) -}}
{{- $name := kindIs "map" . | ternary . (dict "name" .) | pluck "name" | first -}}
{{- $secrets = append $secrets (dict "name" (include "pontoon-redis.render" (list $ $name))) -}}
{{- end -}}
{{- uniq $secrets | toJson -}}
{{- end }}

{{/* Takes a section with `resources` and `resourcesPreset`, whose sizes are those of Bitnami. */}}
{{- define "pontoon-redis.resources" -}}
{{- /* Each row has the requested CPU and memory, and then their limits. */ -}}
{{- $presets := dict
  "nano" "100m 128Mi 150m 192Mi"
  "micro" "250m 256Mi 375m 384Mi"
  "small" "500m 512Mi 750m 768Mi"
  "medium" "500m 1Gi 750m 1536Mi"
  "large" "1 2Gi 1500m 3Gi"
  "xlarge" "1 3Gi 3 6Gi"
  "2xlarge" "1 3Gi 6 12Gi"
-}}
{{- $row := get $presets (toString .resourcesPreset) -}}
{{- if .resources -}}
{{ toYaml .resources }}
{{- else if $row -}}
{{- $sizes := split " " $row -}}
requests: { cpu: {{ quote $sizes._0 }}, memory: {{ $sizes._1 }}, ephemeral-storage: 50Mi }
limits: { cpu: {{ quote $sizes._2 }}, memory: {{ $sizes._3 }}, ephemeral-storage: 2Gi }
{{- else -}}
requests: { cpu: 100m, memory: 128Mi }
{{- end -}}
{{- end }}

{{- define "pontoon-redis.dataMount" -}}
{{- $persistence := (include "pontoon-redis.master" . | fromJson).persistence -}}
name: redis-data
mountPath: {{ quote $persistence.path }}
{{- if $persistence.subPath }}
subPath: {{ quote $persistence.subPath }}
{{- else if $persistence.subPathExpr }}
subPathExpr: {{ quote $persistence.subPathExpr }}
{{- end }}
{{- end }}

{{/* The init container for volumes to which Kubernetes does not apply fsGroup. */}}
{{- define "pontoon-redis.volumePermissions" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $settings := .Values.volumePermissions -}}
{{- $context := $settings.containerSecurityContext | default dict -}}
{{- $owner := printf "%d:%d" (int64 $master.containerSecurityContext.runAsUser) (int64 $master.podSecurityContext.fsGroup) -}}
{{- if eq (toString $context.runAsUser) "auto" -}}
{{- /* OpenShift chooses the user, and adds fsGroup after the user's own group. */ -}}
{{- $owner = "`id -u`:`id -G | cut -d ' ' -f 2`" -}}
{{- $context = omit $context "runAsUser" -}}
{{- end -}}
name: volume-permissions
image: {{ include "pontoon-redis.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [sh, -c, {{ printf "chown -R %s \"$0\"" $owner | quote }}, {{ quote $master.persistence.path }}]
resources: {{- include "pontoon-redis.resources" $settings | nindent 2 }}
volumeMounts:
  - {{ include "pontoon-redis.dataMount" . | indent 4 | trim }}
{{- include "pontoon-redis.fields" (list . (dict "securityContext" $context "env" $settings.extraEnvVars)) }}
{{- end }}

{{/* Helm reads a tag of digits as a float, which it would print with an exponent. */}}
{{- define "pontoon-redis.image" -}}
{{- $image := .Values.image -}}
{{- $tag := kindIs "float64" $image.tag | ternary (int64 $image.tag) $image.tag -}}
{{- with (.Values.global).imageRegistry | default $image.registry }}{{ . }}/{{ end -}}
{{ $image.repository }}:{{ $tag | default .Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Takes (list $ CONTEXT). OpenShift assigns the IDs, and refuses pods that choose their own. */}}
{{- define "pontoon-redis.securityContext" -}}
{{- $root := first . -}}
{{- $context := omit (last .) "enabled" -}}
{{- $mode := (($root.Values.global.compatibility).openshift).adaptSecurityContext | toString -}}
{{- $isOpenShift := $root.Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- if or (eq $mode "force") (and (eq $mode "auto") $isOpenShift) -}}
{{- $context = omit $context "fsGroup" "runAsUser" "runAsGroup" -}}
{{- end -}}
{{- (last .).enabled | default false | ternary $context dict | toYaml -}}
{{- end }}

{{/* The witness has the same rules, which keep it away from the servers. */}}
{{- define "pontoon-redis.affinity" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $selector := include "pontoon-redis.selector" . | fromYaml -}}
{{- $peers := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) -}}
{{- $preset := $master.nodeAffinityPreset -}}
{{- $machines := dict "matchExpressions" (list (dict "key" $preset.key "operator" "In" "values" $preset.values)) -}}
{{- if eq $master.podAntiAffinityPreset "hard" }}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $peers }}]
{{- else if $master.podAntiAffinityPreset }}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - { weight: 100, podAffinityTerm: {{ toJson $peers }} }
{{- end }}
{{- if eq $master.podAffinityPreset "hard" }}
podAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $peers }}]
{{- else if $master.podAffinityPreset }}
podAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - { weight: 1, podAffinityTerm: {{ toJson $peers }} }
{{- end }}
{{- if eq $preset.type "hard" }}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms: [{{ toJson $machines }}]
{{- else if $preset.type }}
nodeAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - { weight: 1, preference: {{ toJson $machines }} }
{{- end }}
{{- end }}
