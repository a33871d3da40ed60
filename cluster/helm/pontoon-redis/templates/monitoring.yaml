{{- /*
The Prometheus Operator's objects. The relabelings produce the labels that alerts.yml and the
Grafana dashboard expect. alerts.yml is a link, whose target `helm package` puts into the archive.
*/ -}}

{{- /* Takes (list $ VALUES). */ -}}
{{- define "pontoon-redis.monitoringMetadata" -}}
{{- $metadata := include "pontoon-redis.metadataOf" (list (first .) "metrics" "") | fromYaml -}}
{{- $_ := include "pontoon-redis.merge" (list (first .) (last .).additionalLabels $metadata.labels) | fromYaml | set $metadata "labels" -}}
{{- set $metadata "namespace" ((last .).namespace | default $metadata.namespace) | toYaml -}}
{{- end -}}

{{- if (.Values.metrics).enabled -}}
{{- $namespace := include "pontoon-redis.namespace" . -}}
{{- $cluster := print $namespace "/" (include "pontoon-redis.fullname" .) -}}
{{- range $kind, $monitor := dict "PodMonitor" .Values.metrics.podMonitor "ServiceMonitor" .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: {{ $kind }}
metadata: {{- include "pontoon-redis.monitoringMetadata" (list $ $monitor) | nindent 2 }}
spec:
  namespaceSelector:
    matchNames: [{{ quote $namespace }}]
  {{- include "pontoon-redis.fields" (list $ (pick $monitor "podTargetLabels" "sampleLimit" "targetLimit")) | trim | nindent 2 }}
  {{- if eq $kind "PodMonitor" }}
  selector: {{ include "pontoon-redis.memberSelector" $ }}
  podMetricsEndpoints:
    - port: {{ $monitor.port | default "metrics" }}
  {{- else }}
  selector:
    matchLabels: {{- include "pontoon-redis.releaseSelector" $ | nindent 6 }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: {{ $monitor.port | default "http-metrics" }}
  {{- end }}
      {{- include "pontoon-redis.fields" (list $ (pick $monitor "interval" "scrapeTimeout" "honorLabels" "metricRelabelings")) | trim | nindent 6 }}
      relabelings:
        - { action: replace, targetLabel: job, replacement: pontoon }
        - { action: replace, targetLabel: cluster, replacement: {{ quote $cluster }} }
        {{- /* A pod's address changes when it restarts, and its name does not. */}}
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
        {{- with concat ($monitor.relabelings | default list) ($monitor.relabellings | default list) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "pontoon-redis.monitoringMetadata" (list $ .) | nindent 2 }}
spec:
  groups:
    {{- range ($.Files.Get "alerts.yml" | fromYaml).groups }}
    {{- if ne .name "pontoon-console" }}
    {{- /* Each release has its own copy of the rules, which must not fire for the others. */}}
    {{- range .rules }}
    {{- $_ := printf "(%s) and on (cluster) up{cluster=%q}" .expr $cluster | set . "expr" }}
    {{- end }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
    {{- with .rules }}
    - name: {{ include "pontoon-redis.fullname" $ }}
      rules: {{- include "pontoon-redis.render" (list $ .) | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
