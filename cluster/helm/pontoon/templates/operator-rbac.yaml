{{- /* The operator's service account and rights. The operator uses every verb here. */}}

{{- define "pontoon.operatorRules" }}
# The operator creates and changes the Caches of shards.
- apiGroups: [pontoon.dev]
  resources: [caches]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [pontoon.dev]
  resources: [caches/status]
  verbs: [patch]
# Some clusters require this for owner references that block the deletion of their owner.
- apiGroups: [pontoon.dev]
  resources: [caches/finalizers]
  verbs: [update]
- apiGroups: [""]
  resources: [pods, persistentvolumeclaims]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, patch, update]
- apiGroups: [""]
  resources: [services, serviceaccounts]
  verbs: [get, list, watch, create, patch]
# For workload identity. The right to create pods already gives access to these tokens.
- apiGroups: [""]
  resources: [serviceaccounts/token]
  verbs: [create]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch, create, patch, update]
{{- if include "pontoon.openshift" . }}
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices/restricted]
  verbs: [create]
{{- end }}
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch]
# Without `escalate` and `bind`, the operator can grant only rights that it has itself.
- apiGroups: [rbac.authorization.k8s.io]
  resources: [roles, rolebindings]
  verbs: [get, list, watch, create, patch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create]
{{- end }}

{{- define "pontoon.machineRules" }}
- apiGroups: [""]
  resources: [nodes]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
{{- end }}

{{- define "pontoon.leaseRules" }}
# Kubernetes cannot limit `create` to a name.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [pontoon-operator]
  verbs: [get, update]
{{- end }}

{{- define "pontoon.keyRules" }}
# For the copies of generated master keys, which must outlive the namespaces of their caches.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create, delete]
{{- end }}

{{- $to := dict "root" . "component" "operator" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "pontoon.name" . }}-operator
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" (list . "operator") | nindent 4 }}
---
{{ $role := dict "namespace" .Values.watchNamespace "rules" (include "pontoon.operatorRules" .) }}
{{- include "pontoon.grant" (merge $role $to) }}
---
{{ $role = dict "suffix" "-machines" "rules" (include "pontoon.machineRules" .) }}
{{- include "pontoon.grant" (merge $role $to) }}
---
{{ $role = dict "suffix" "-lease" "namespace" .Release.Namespace "rules" (include "pontoon.leaseRules" .) }}
{{- include "pontoon.grant" (merge $role $to) }}
---
{{ $role = dict "suffix" "-keys" "namespace" .Release.Namespace "rules" (include "pontoon.keyRules" .) }}
{{- include "pontoon.grant" (merge $role $to) }}
