{{- /* Keeps a majority of three nodes running, and lets the machine of a single node be drained. */ -}}
{{- $budget := .Values.pdb | default (include "pontoon-redis.master" . | fromJson).pdb -}}
{{- if $budget.create -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "pontoon-redis.metadata" (list . (print "-" (include "pontoon-redis.component" .))) | nindent 2 }}
spec:
  {{- if $budget.minAvailable }}
  minAvailable: {{ $budget.minAvailable }}
  {{- else }}
  maxUnavailable: {{ eq (toString $budget.maxUnavailable) "0" | ternary 0 ($budget.maxUnavailable | default 1) }}
  {{- end }}
  selector: {{ include "pontoon-redis.memberSelector" . }}
{{- end }}
