{{- /* The optional console: one pod with a volume, and this cluster as its region. */}}

{{- define "pontoon.consoleNamespace" }}
{{- $watched := .Values.watchNamespace }}
{{- $namespace := .Values.console.region.namespace | default $watched | default .Release.Namespace }}
{{- if and $watched (ne $watched $namespace) }}
{{- fail (printf "console.region.namespace is %q, but the operator watches only %q; make them equal" $namespace $watched) }}
{{- end }}
{{- $namespace }}
{{- end }}

{{- define "pontoon.catalog" -}}
{{- $region := .Values.console.region }}
{{- if ne (empty $region.backupStore) (empty $region.backupCredentialsSecret) }}
{{- fail "set both console.region.backupStore and console.region.backupCredentialsSecret, or neither" }}
{{- end -}}
[[cloud]]
id = "kubernetes"
name = "Kubernetes"
[[cloud.region]]
id = "in-cluster"
name = "This cluster"
{{- with $region.backupStore }}
backup_store = {{ quote . }}
{{- end }}
[cloud.region.kubernetes]
namespace = {{ include "pontoon.consoleNamespace" . | quote }}
{{- range $key, $value := omit $region "namespace" "backupStore" }}
{{- with $value }}
{{ snakecase $key }} = {{ quote . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "pontoon.consoleRules" }}
- apiGroups: [pontoon.dev]
  resources: [caches]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [secrets, pods/log]
  verbs: [get]
# A standby gets its source's invitation and password in short-lived Secrets.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create, delete]
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [pods/portforward]
  verbs: [get, create]
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
{{- end }}

{{- if .Values.console.enabled }}
{{- $name := printf "%s-console" (include "pontoon.name" .) }}
{{- $component := list . "console" }}
{{- $console := .Values.console }}
{{- $catalog := $console.catalog | default (include "pontoon.catalog" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
---
{{ $role := dict "namespace" (include "pontoon.consoleNamespace" .) "rules" (include "pontoon.consoleRules" .) }}
{{- include "pontoon.grant" (merge $role (dict "root" . "component" "console")) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
data: {{- dict "catalog.toml" $catalog | toYaml | nindent 2 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with $console.volume.storageClassName }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ quote $console.volume.size }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
  {{- with $console.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $console.service.type }}
  selector: {{- include "pontoon.selector" $component | nindent 4 }}
  ports:
    - { name: https, port: 8443, targetPort: https }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" $component | nindent 4 }}
spec:
  replicas: 1
  # Only one console can use the directory.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "pontoon.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "pontoon.labelsWith" (append $component $console.podLabels) | nindent 8 }}
      annotations:
        # The console reads its catalog only when it starts.
        checksum/catalog: {{ sha256sum $catalog | quote }}
        {{- with $console.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "pontoon.pod" (list . $console) | nindent 6 }}
      containers:
        - name: console
          {{- include "pontoon.container" (list . $console) | nindent 10 }}
          args:
            - console
            - --listen=0.0.0.0:8443
            - --catalog=/etc/pontoon/catalog/catalog.toml
            - --name={{ $name }}.{{ .Release.Namespace }}.svc
            {{- range $console.hosts }}
            - {{ printf "--name=%s" . | quote }}
            {{- end }}
            {{- with $console.publicUrl }}
            - {{ printf "--public-url=%s" . | quote }}
            {{- end }}
            {{- range $console.trustedProxies }}
            - {{ printf "--trusted-proxy=%s" . | quote }}
            {{- end }}
            {{- if $console.tlsSecret }}
            - --tls-cert=/etc/pontoon/tls/tls.crt
            - --tls-key=/etc/pontoon/tls/tls.key
            {{- end }}
            {{- if $console.oidcSecret }}
            {{- $_ := required "console.oidcSecret requires console.publicUrl" $console.publicUrl }}
            - --oidc=/etc/pontoon/oidc/oidc.toml
            {{- end }}
            - --log-format={{ .Values.logFormat }}
          env:
            # As a variable, it also applies to `kubectl exec ... -- pontoon service`.
            - { name: PONTOON_CONSOLE_DIR, value: /var/lib/pontoon/console }
            # With an IPv6 address, the pod listens on [::] instead.
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- with $console.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: https, containerPort: 8443 }
          readinessProbe:
            httpGet: { scheme: HTTPS, path: /sign-in, port: https }
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { scheme: HTTPS, path: /sign-in, port: https }
            timeoutSeconds: 5
            failureThreshold: 12
          volumeMounts:
            - { name: data, mountPath: /var/lib/pontoon }
            - { name: catalog, mountPath: /etc/pontoon/catalog, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            {{- if $console.oidcSecret }}
            - { name: oidc, mountPath: /etc/pontoon/oidc, readOnly: true }
            {{- end }}
            {{- if $console.tlsSecret }}
            - { name: tls, mountPath: /etc/pontoon/tls, readOnly: true }
            {{- end }}
            {{- if $console.kubeconfigSecret }}
            - { name: kubeconfig, mountPath: /etc/pontoon/kube, readOnly: true }
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: { claimName: {{ $name }} }
        - name: catalog
          configMap: { name: {{ $name }} }
        - { name: tmp, emptyDir: {} }
        {{- with $console.oidcSecret }}
        - name: oidc
          secret: { secretName: {{ quote . }} }
        {{- end }}
        {{- with $console.tlsSecret }}
        - name: tls
          secret: { secretName: {{ quote . }} }
        {{- end }}
        {{- with $console.kubeconfigSecret }}
        - name: kubeconfig
          secret: { secretName: {{ quote . }} }
        {{- end }}
{{- end }}
