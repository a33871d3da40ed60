{{- /*
The Prometheus Operator's objects. The relabelings produce the labels that the rules in alerts/ and
the Grafana dashboard expect.
*/}}
{{- $name := include "pontoon.name" . }}
{{- with .Values.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-nodes
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labelsWith" (list $ "monitoring" .labels) | nindent 4 }}
spec:
  namespaceSelector:
    {{- with $.Values.watchNamespace }}
    matchNames: [{{ quote . }}]
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchExpressions:
      - { key: pontoon.dev/cache, operator: Exists }
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: pontoon
        - action: replace
          targetLabel: cache
          sourceLabels: [__meta_kubernetes_pod_label_pontoon_dev_cache]
        - action: replace
          targetLabel: cluster
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_pontoon_dev_cache]
          separator: /
        # A pod's address changes when it restarts, and its name does not.
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-operator
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labelsWith" (list $ "monitoring" .labels) | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "pontoon.selector" (list $ "operator") | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
      # Keeps each cache's namespace, which the operator's own would otherwise replace.
      honorLabels: true
      relabelings:
        - action: replace
          targetLabel: job
          replacement: pontoon-operator
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labelsWith" (list . "monitoring" .Values.prometheusRule.labels) | nindent 4 }}
spec:
  groups:
    {{- range $_, $file := .Files.Glob "alerts/*.yml" }}
    {{- (toString $file | fromYaml).groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
