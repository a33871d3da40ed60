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

{{/* A StatefulSet's selector cannot change, so this one equals that of Bitnami's chart. */}}
{{- define "pontoon-redis.selector" -}}
{{- $given := include "pontoon-redis.merge" (list . .Values.master.podLabels .Values.commonLabels) | fromYaml -}}
app.kubernetes.io/name: {{ get $given "app.kubernetes.io/name" | default (include "pontoon-redis.name" .) | quote }}
app.kubernetes.io/instance: {{ get $given "app.kubernetes.io/instance" | default .Release.Name | quote }}
app.kubernetes.io/component: master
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

{{/* Takes (list $ API_VERSION KIND SUFFIX). It prints {} if there is no such object or cluster. */}}
{{- define "pontoon-redis.installed" -}}
{{- $root := first . -}}
{{- $name := print (include "pontoon-redis.fullname" $root) (last .) -}}
{{- lookup (index . 1) (index . 2) (include "pontoon-redis.namespace" $root) $name | toJson -}}
{{- end }}

{{- define "pontoon-redis.replicas" -}}
{{- .Values.replicaCount | default (eq .Values.architecture "replication" | ternary 3 1) -}}
{{- end }}

{{- define "pontoon-redis.members" -}}
{{- .Values.group.members | default (include "pontoon-redis.replicas" .) -}}
{{- end }}

{{- define "pontoon-redis.peerPort" -}}
{{- add .Values.master.containerPorts.redis 10000 -}}
{{- end }}

{{/* The password in the values, if any. */}}
{{- define "pontoon-redis.givenPassword" -}}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) -}}
{{- (.Values.global.redis).password | default .Values.auth.password | default "" -}}
{{- end -}}
{{- end }}

{{/* Helm reads a tag of digits as a float, which it would print with an exponent. */}}
{{- define "pontoon-redis.image" -}}
{{- $image := .Values.image -}}
{{- $tag := kindIs "float64" $image.tag | ternary (int64 $image.tag) $image.tag -}}
{{- with .Values.global.imageRegistry | default $image.registry }}{{ . }}/{{ end -}}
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

{{- define "pontoon-redis.affinity" -}}
{{- $selector := include "pontoon-redis.selector" . | fromYaml -}}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) -}}
{{- $preset := .Values.master.nodeAffinityPreset -}}
{{- $machines := dict "matchExpressions" (list (dict "key" $preset.key "operator" "In" "values" $preset.values)) -}}
{{- if eq .Values.master.podAntiAffinityPreset "hard" }}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
{{- else if .Values.master.podAntiAffinityPreset }}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - { weight: 100, podAffinityTerm: {{ toJson $apart }} }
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
