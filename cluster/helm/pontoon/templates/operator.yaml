{{- /* The operator's Deployment and its disruption budget. */}}
{{- $name := printf "%s-operator" (include "pontoon.name" .) }}
{{- $component := list . "operator" }}
{{- $operator := .Values.operator }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
spec:
  replicas: {{ int $operator.replicas }}
  selector:
    matchLabels: {{- include "pontoon.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "pontoon.labelsWith" (append $component $operator.podLabels) | nindent 8 }}
      annotations:
        # Otherwise the emptyDir would keep the autoscaler from removing the machine.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp
        {{- with $operator.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "pontoon.pod" (list . $operator) | nindent 6 }}
      topologySpreadConstraints:
        {{- with $operator.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- include "pontoon.selector" $component | nindent 14 }}
        {{- end }}
      containers:
        - name: operator
          {{- include "pontoon.container" (list . $operator) | nindent 10 }}
          args:
            - operator
            - {{ printf "--image=%s" (include "pontoon.image" .) | quote }}
            - --image-pull-policy={{ .Values.image.pullPolicy }}
            {{- range .Values.imagePullSecrets }}
            - --image-pull-secret={{ .name }}
            {{- end }}
            {{- with .Values.watchNamespace }}
            - --watch-namespace={{ . }}
            {{- end }}
            {{- if include "pontoon.openshift" . }}
            - --openshift
            {{- end }}
            {{- if (.Values.networkPolicy).defaultDeny }}
            - --default-deny
            {{- end }}
            - --listen=0.0.0.0:8080
            - --log-format={{ .Values.logFormat }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            # With an IPv6 address, the pod listens on [::] instead.
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- with $operator.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: metrics, containerPort: 8080 }
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: tmp, emptyDir: {} }
{{- if and $operator.podDisruptionBudget (gt (int $operator.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
spec:
  maxUnavailable: 1
  # A replica that is not ready must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "pontoon.selector" $component | nindent 6 }}
{{- end }}
