{{- /*
The password and the group's secret. They are separate objects because a parent that brings its own
password often gives that Secret the name that this chart would use.
*/ -}}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $installed := include "pontoon-redis.installed" (list . "v1" "Secret" "") | fromJson }}
{{- $given := include "pontoon-redis.givenPassword" . | b64enc }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "pontoon-redis.metadata" (list . "" .Values.secretAnnotations) | nindent 2 }}
type: Opaque
data:
  redis-password: {{ coalesce $given (dig "data" "redis-password" "" $installed) (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
{{- if not .Values.group.existingSecret }}
{{- $installed := include "pontoon-redis.installed" (list . "v1" "Secret" "-group") | fromJson }}
---
apiVersion: v1
kind: Secret
{{- /* The volumes outlive the release, and their data belongs to this secret. */}}
metadata: {{- include "pontoon-redis.metadata" (list . "-group" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
type: Opaque
{{- /* A tool that generates the secret again then fails, instead of splitting the group. */}}
immutable: true
data:
  group-secret: {{ dig "data" "group-secret" (randAlphaNum 48 | b64enc) $installed | quote }}
{{- end }}
