{{- /* The objects in extraDeploy. They may restrict access, so they cannot be ignored. */ -}}
{{- range .Values.extraDeploy }}
---
{{ include "pontoon-redis.render" (list $ .) }}
{{- end }}
