{{- /*
Clients may reach any ready server, because a standby forwards them to the primary. The witness has
other labels, so none of their Services selects it.
*/ -}}

{{- /* Takes (list $ VALUES PORT...), where a port is (list NAME TARGET KEY_IN_VALUES). */ -}}
{{- define "pontoon-redis.serviceSpec" -}}
{{- $root := first . -}}
{{- $service := index . 1 -}}
{{- $isExternal := has $service.type (list "NodePort" "LoadBalancer") -}}
{{- $optional := pick $service "clusterIP" "externalIPs" "internalTrafficPolicy" "sessionAffinity" "sessionAffinityConfig" -}}
{{- if $isExternal -}}
{{- $optional = merge $optional (pick $service "externalTrafficPolicy") -}}
{{- end -}}
{{- if eq $service.type "LoadBalancer" -}}
{{- $optional = merge $optional (pick $service "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges") -}}
{{- end -}}
type: {{ $service.type }}
ports:
  {{- range $index, $port := slice . 2 }}
  - name: {{ dig "portNames" (last $port) (first $port) $service }}
    port: {{ and (eq $index 0) $service.port | default (get $service.ports (last $port)) }}
    targetPort: {{ index $port 1 }}
    {{- with and $isExternal (dig "nodePorts" (last $port) "" $service) }}
    nodePort: {{ . }}
    {{- end }}
  {{- end }}
  {{- with $service.extraPorts }}
  {{- include "pontoon-redis.render" (list $root .) | nindent 2 }}
  {{- end }}
{{- include "pontoon-redis.fields" (list $root $optional) }}
{{- end -}}

{{- $redis := list "tcp-redis" "redis" "redis" -}}
{{- $service := .Values.master.service -}}
{{- if (.Values.sentinel).enabled -}}
{{- $sentinel := .Values.sentinel -}}
{{- $service = or (and $sentinel.masterService.enabled $sentinel.masterService) (and $sentinel.service.createMaster $sentinel.service) }}
---
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadata" (list . "" $sentinel.service.annotations) | nindent 2 }}
spec:
  selector: {{- include "pontoon-redis.selector" . | nindent 4 }}
  {{- include "pontoon-redis.serviceSpec" (list . $sentinel.service $redis (list "tcp-sentinel" "redis-sentinel" "sentinel")) | nindent 2 }}
{{- end }}
{{- if $service }}
---
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadata" (list . "-master" $service.annotations) | nindent 2 }}
spec:
  selector: {{- include "pontoon-redis.selector" . | nindent 4 }}
  {{- include "pontoon-redis.serviceSpec" (list . $service $redis) | nindent 2 }}
{{- end }}
---
{{- /* Bitnami's chart reads these values even without Sentinel. */}}
{{- $headless := ((.Values.sentinel).service).headless | default dict }}
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadata" (list . "-headless" $headless.annotations) | nindent 2 }}
spec:
  clusterIP: None
  {{- /* A new member becomes ready only after the others have reached it by name. */}}
  publishNotReadyAddresses: true
  selector: {{- include "pontoon-redis.selector" . | nindent 4 }}
  ports:
    - name: tcp-redis
      port: {{ (include "pontoon-redis.master" . | fromJson).containerPorts.redis }}
      targetPort: redis
    {{- if (.Values.sentinel).enabled }}
    - name: tcp-sentinel
      port: {{ .Values.sentinel.containerPorts.sentinel }}
      targetPort: redis-sentinel
    {{- end }}
    - name: tcp-peer
      port: {{ include "pontoon-redis.peerPort" . }}
      targetPort: peer
    {{- with $headless.extraPorts }}
    {{- include "pontoon-redis.render" (list $ .) | nindent 4 }}
    {{- end }}
{{- if include "pontoon-redis.hasReplicasService" . }}
{{- $replicas := (.Values.replica).service | default dict }}
---
{{- /* It accepts writes, so it is never exposed as Bitnami's read-only Service can be. */}}
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadata" (list . "-replicas" $replicas.annotations) | nindent 2 }}
spec:
  type: ClusterIP
  selector: {{- include "pontoon-redis.selector" . | nindent 4 }}
  ports:
    - name: tcp-redis
      port: {{ ($replicas.ports).redis | default 6379 }}
      targetPort: redis
    {{- with $replicas.extraPorts }}
    {{- include "pontoon-redis.render" (list $ .) | nindent 4 }}
    {{- end }}
  {{- include "pontoon-redis.fields" (list . (pick $replicas "clusterIP" "internalTrafficPolicy" "sessionAffinity" "sessionAffinityConfig")) | trim | nindent 2 }}
{{- end }}
{{- if (.Values.witness).enabled }}
---
{{- /* It only gives the witness a name. */}}
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadataOf" (list . "witness" "-witness") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "pontoon-redis.witnessSelector" . | nindent 4 }}
  ports:
    - name: tcp-peer
      port: {{ include "pontoon-redis.peerPort" . }}
      targetPort: peer
{{- end }}
{{- if and (.Values.metrics).enabled .Values.metrics.service.enabled }}
---
apiVersion: v1
kind: Service
metadata: {{- include "pontoon-redis.metadataOf" (list . "metrics" "-metrics" .Values.metrics.service.annotations) | nindent 2 }}
spec:
  {{- /* The status matters most while no pod is ready. */}}
  publishNotReadyAddresses: true
  selector: {{- include ((.Values.witness).enabled | default false | ternary "pontoon-redis.releaseSelector" "pontoon-redis.selector") . | nindent 4 }}
  {{- include "pontoon-redis.serviceSpec" (list . .Values.metrics.service (list "http-metrics" "metrics" "http")) | nindent 2 }}
{{- end }}
