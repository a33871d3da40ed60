{{- /*
A NetworkPolicy, if the values ask for one. Bitnami's chart enables its policy by default, so a
parent may pass a restriction without networkPolicy.enabled.
*/ -}}
{{- $policy := .Values.networkPolicy -}}
{{- $hasRules := or (not $policy.allowExternal) (not $policy.allowExternalEgress) $policy.extraIngress $policy.extraEgress -}}
{{- if kindIs "bool" $policy.enabled | ternary $policy.enabled $hasRules -}}
{{- $members := dict "matchLabels" (include "pontoon-redis.selector" . | fromYaml) | toJson -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "pontoon-redis.metadata" (list . "") | nindent 2 }}
spec:
  podSelector: {{ $members }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - port: {{ .Values.master.containerPorts.redis }}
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
    - ports:
        - port: {{ .Values.master.containerPorts.redis }}
        - port: {{ include "pontoon-redis.peerPort" . }}
      from:
        - podSelector: {{ $members }}
    {{- with $policy.extraIngress }}
    {{- include "pontoon-redis.render" (list $ .) | nindent 4 }}
    {{- end }}
  egress:
    {{- /* Older versions of Bitnami's chart restrict egress whenever extraEgress is set. */}}
    {{- if and $policy.allowExternalEgress (not $policy.extraEgress) }}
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
