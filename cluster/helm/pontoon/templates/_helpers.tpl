{{/* Names, labels and pod settings that several templates share. */}}

{{/* The prefix of every object's name. It leaves room for a suffix within 63 characters. */}}
{{- define "pontoon.name" -}}
{{- $name := ternary .Release.Name (printf "%s-pontoon" .Release.Name) (contains "pontoon" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 54 | trimSuffix "-" -}}
{{- end }}

{{/* The prefix for objects outside the release's namespace, where releases may share a name. */}}
{{- define "pontoon.globalName" -}}
{{ .Release.Namespace }}:{{ include "pontoon.name" . }}
{{- end }}

{{/*
Takes (list $ COMPONENT). Each cache's NetworkPolicy admits the operator by the name and the
component, so neither can be overridden.
*/}}
{{- define "pontoon.selector" -}}
app.kubernetes.io/name: pontoon
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "pontoon.labels" -}}
{{- $root := first . -}}
{{ include "pontoon.selector" . }}
app.kubernetes.io/version: {{ include "pontoon.tag" $root | trunc 63 | trimAll "-_." | quote }}
app.kubernetes.io/part-of: pontoon
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Takes (list $ COMPONENT LABELS). The standard labels take precedence over the user's. */}}
{{- define "pontoon.labelsWith" -}}
{{ merge (include "pontoon.labels" (initial .) | fromYaml) (last . | default dict) | toYaml }}
{{- end }}

{{/* Helm reads a tag of digits as a float, which it would print with an exponent. */}}
{{- define "pontoon.tag" -}}
{{- $tag := .Values.image.tag -}}
{{- ternary (int64 $tag) $tag (kindIs "float64" $tag) | toString | default .Chart.AppVersion -}}
{{- end }}

{{- define "pontoon.image" -}}
{{- $repository := .Values.image.repository -}}
{{- if regexMatch "[:@][^/]*$" $repository -}}
{{- fail (printf "image.repository %q has a tag or a digest; put the tag in image.tag and the digest in image.digest" $repository) -}}
{{- end -}}
{{ $repository }}:{{ include "pontoon.tag" . }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Not empty on OpenShift. */}}
{{- define "pontoon.openshift" -}}
{{- $isDetected := .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- if ternary .Values.openshift $isDetected (kindIs "bool" .Values.openshift) }}true{{ end -}}
{{- end }}

{{/* Takes (list $ VALUES), where VALUES is .Values.operator or .Values.console. */}}
{{- define "pontoon.pod" -}}
# A Service's variables, such as PONTOON_SERVICE_HOST, would be read as settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if not (include "pontoon.openshift" (first .)) }}
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- end }}
  # Otherwise every start would make the private keys on a volume readable by the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with (first .).Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick (last .) "affinity" "nodeSelector" "priorityClassName" "tolerations" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes the same arguments as pontoon.pod. */}}
{{- define "pontoon.container" -}}
image: {{ include "pontoon.image" (first .) | quote }}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
command: [pontoon]
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- with (last .).resources }}
resources: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
A role and its binding to a component's service account. Takes a dict with root, component, suffix,
rules (as YAML) and namespace. Without a namespace, the role applies to the whole cluster.
*/}}
{{- define "pontoon.grant" -}}
{{- $kind := ternary "ClusterRole" "Role" (empty .namespace) -}}
{{- $name := printf "%s-%s%s" (include "pontoon.globalName" .root) .component (.suffix | default "") -}}
{{- $metadata := dict "name" $name "labels" (include "pontoon.labels" (list .root .component) | fromYaml) -}}
{{- with .namespace }}{{ $_ := set $metadata "namespace" . }}{{ end -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules: {{- trim .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }} }
subjects:
  - kind: ServiceAccount
    name: {{ include "pontoon.name" .root }}-{{ .component }}
    namespace: {{ quote .root.Release.Namespace }}
{{- end }}
