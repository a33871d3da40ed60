{{- /* The server's files, and the list of members, which a running server reads again. */ -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- $domain := printf "%s-headless.%s.svc.%s" $name (include "pontoon-redis.namespace" .) .Values.clusterDomain -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "pontoon-redis.metadata" (list . "-server") | nindent 2 }}
data: {{- include "pontoon-redis.files" . | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "pontoon-redis.metadata" (list . "-members") | nindent 2 }}
data:
  members: |
    {{- range until (include "pontoon-redis.members" . | int) }}
    {{ $name }}-master-{{ . }}.{{ $domain }}
    {{- end }}
  {{- /* It is here so that removing the token afterwards restarts nothing. */}}
  recover.conf: {{ empty .Values.group.recover | ternary "" (print "pontoon-recover " (quote .Values.group.recover) "\n") | quote }}
