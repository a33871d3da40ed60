{{- /*
The NetworkPolicy. Where other policies deny everything, adding it would expose the server, and
deleting it would cut off the clients. So by default, an upgrade does neither. A new release has
the policy, as with Bitnami's chart, unless another policy covers the whole namespace.
*/ -}}
{{- $policy := .Values.networkPolicy -}}
{{- /* Older versions of Bitnami's chart restrict egress whenever extraEgress is set. */ -}}
{{- $allowsEgress := kindIs "bool" $policy.allowExternalEgress | ternary $policy.allowExternalEgress (empty $policy.extraEgress) -}}
{{- $restrictsMetrics := and (.Values.metrics).enabled (eq (toString ($policy.metrics).allowExternal) "false") -}}
{{- $hasRules := or (not $policy.allowExternal) (not $allowsEgress) $policy.extraIngress $restrictsMetrics -}}
{{- $isEnabled := $policy.enabled -}}
{{- if not (kindIs "bool" $isEnabled) -}}
{{- $isNew := include "pontoon-redis.installed" (list . "v1" "Service" "-headless") | fromJson | empty -}}
{{- $isCovered := false -}}
{{- if $isNew -}}
{{- range (lookup "networking.k8s.io/v1" "NetworkPolicy" (include "pontoon-redis.namespace" .) "").items -}}
{{- $isCovered = or $isCovered (empty .spec.podSelector) -}}
{{- end -}}
{{- end -}}
{{- $isEnabled = or $hasRules (and $isNew (not $isCovered)) (include "pontoon-redis.installed" (list . "networking.k8s.io/v1" "NetworkPolicy" "") | fromJson) -}}
{{- end -}}
{{- if $isEnabled -}}
{{- $members := include "pontoon-redis.memberSelector" . -}}
{{- $ports := list (dict "port" (include "pontoon-redis.master" . | fromJson).containerPorts.redis) -}}
{{- if (.Values.sentinel).enabled -}}
{{- $ports = append $ports (dict "port" .Values.sentinel.containerPorts.sentinel) -}}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "pontoon-redis.metadata" (list . "") | nindent 2 }}
spec:
  podSelector: {{ $members }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: {{- toYaml $ports | nindent 8 }}
      {{- if not $policy.allowExternal }}
      from:
        - podSelector:
            matchLabels:
              {{ include "pontoon-redis.fullname" . }}-client: "true"
        {{- if or $policy.ingressNSMatchLabels $policy.ingressNSPodMatchLabels }}
        - namespaceSelector:
            matchLabels: {{- include "pontoon-redis.merge" (list . $policy.ingressNSMatchLabels) | nindent 14 }}
          podSelector:
            matchLabels: {{- include "pontoon-redis.merge" (list . $policy.ingressNSPodMatchLabels) | nindent 14 }}
        {{- end }}
      {{- end }}
    - ports: {{- toYaml $ports | nindent 8 }}
        - port: {{ include "pontoon-redis.peerPort" . }}
      from:
        - podSelector: {{ $members }}
    {{- if and (.Values.metrics).enabled (not $restrictsMetrics) }}
    - ports:
        - port: {{ include "pontoon-redis.statusPort" . }}
    {{- else if and $restrictsMetrics (or $policy.metrics.ingressNSMatchLabels $policy.metrics.ingressNSPodMatchLabels) }}
    - ports:
        - port: {{ include "pontoon-redis.statusPort" . }}
      from:
        - namespaceSelector:
            matchLabels: {{- include "pontoon-redis.merge" (list . $policy.metrics.ingressNSMatchLabels) | nindent 14 }}
          podSelector:
            matchLabels: {{- include "pontoon-redis.merge" (list . $policy.metrics.ingressNSPodMatchLabels) | nindent 14 }}
    {{- end }}
    {{- with $policy.extraIngress }}
    {{- include "pontoon-redis.render" (list $ .) | nindent 4 }}
    {{- end }}
  egress:
    {{- if $allowsEgress }}
    - {}
    {{- else }}
    - ports:
        - { port: 53, protocol: UDP }
        - { port: 53, protocol: TCP }
    - to:
        - podSelector: {{ $members }}
    {{- with $policy.extraEgress }}
    {{- include "pontoon-redis.render" (list $ .) | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
