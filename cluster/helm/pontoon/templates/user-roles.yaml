{{- /* Adds Caches to Kubernetes's built-in roles. The role admin includes edit, and edit view. */}}
{{- if .Values.aggregateRoles }}
{{- $changes := list "create" "update" "patch" "delete" "deletecollection" }}
{{- $reads := list "get" "list" "watch" }}
{{- range $role, $verbs := dict "view" $reads "edit" (concat $reads $changes) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ printf "%s-%s" (include "pontoon.globalName" $) $role | quote }}
  labels:
    {{- include "pontoon.labels" (list $ "user-roles") | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
  - apiGroups: [pontoon.dev]
    resources: [caches]
    verbs: {{ toJson $verbs }}
{{- end }}
{{- end }}
