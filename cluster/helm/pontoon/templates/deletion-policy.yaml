{{- /*
Refuses to delete a Cache that is the source of a standby region. A finalizer could only delay the
deletion, which cannot be taken back. The deletion of a namespace is let through, because it
destroys the pods and volumes regardless, and would otherwise never finish.

An older definition of Cache prunes status.region, so the operator also annotates a source.

An upgrade with --reuse-values lacks the value, which then counts as true.
*/}}
{{- if ne (toString .Values.protectSources) "false" }}
{{- $name := printf "%s.%s.sources.pontoon.dev" (include "pontoon.name" .) .Release.Namespace }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "pontoon.labels" (list . "deletion-policy") | nindent 4 }}
spec:
  matchConstraints:
    {{- with .Values.watchNamespace }}
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ quote . }} }
    {{- end }}
    resourceRules:
      - apiGroups: [pontoon.dev]
        apiVersions: ["*"]
        resources: [caches]
        operations: [DELETE]
  validations:
    - expression: >-
        (oldObject.?status.?region.?role.hasValue() ? oldObject.status.region.role != 'source' :
        !oldObject.metadata.?annotations[?'pontoon.dev/is-source'].hasValue()) ||
        oldObject.metadata.?annotations[?'pontoon.dev/allow-deletion'].orValue('') == 'true' ||
        has(oldObject.metadata.deletionTimestamp) ||
        has(namespaceObject.metadata.deletionTimestamp)
      reason: Forbidden
      message: >-
        the cache is the source of a standby region; first promote the standby, or set the
        annotation pontoon.dev/detach here. If the cache cannot run, set the annotation
        pontoon.dev/allow-deletion=true
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "pontoon.labels" (list . "deletion-policy") | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
