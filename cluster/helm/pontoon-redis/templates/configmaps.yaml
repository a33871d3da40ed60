{{- /* The server's files, and the list of members, which a running server reads again. */ -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- /* The pods' search path has the cluster's real domain, which few releases set as a value. */ -}}
{{- $domain := print (include "pontoon-redis.namespace" .) ".svc" -}}
{{- /* With TLS, Sentinel clients get these names, and their certificates have Bitnami's full ones. */ -}}
{{- if or (eq (include "pontoon-redis.dnsPolicy" .) "None") (.Values.sentinel).enabled -}}
{{- $domain = print $domain "." .Values.clusterDomain -}}
{{- end -}}
{{- $members := include "pontoon-redis.members" . | int -}}
{{- $witness := "" -}}
{{- if and (.Values.witness).enabled (eq $members 3) -}}
{{- $witness = printf "%s-witness-0.%s-witness.%s" $name $name $domain -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "pontoon-redis.metadata" (list . "-server") | nindent 2 }}
data: {{- include "pontoon-redis.files" . | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "pontoon-redis.metadata" (list . "-members") | nindent 2 }}
data:
  mode: {{ include "pontoon-redis.mode" . }}
  members: |
    {{- range until (empty $witness | ternary $members 2) }}
    {{ $name }}-{{ include "pontoon-redis.component" $ }}-{{ . }}.{{ $name }}-headless.{{ $domain }}
    {{- end }}
    {{- with $witness }}
    {{ . }}
    {{- end }}
  witness.conf: {{ empty $witness | ternary "" (print "pontoon-witness " $witness "\n") | quote }}
  {{- /* It is here so that removing the token afterwards restarts nothing. */}}
  recover.conf: {{ empty .Values.group.recover | ternary "" (print "pontoon-recover " (quote .Values.group.recover) "\n") | quote }}
