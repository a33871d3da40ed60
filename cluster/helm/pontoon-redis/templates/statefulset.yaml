{{- /*
The pods. Their template does not depend on the number of nodes, so growing restarts nothing.

Two immutable fields are taken from an installed StatefulSet, which lets `helm upgrade` replace
Bitnami's chart in place: podManagementPolicy and the labels of the volume claims.
*/ -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- $master := .Values.master -}}
{{- $persistence := $master.persistence -}}
{{- $selector := include "pontoon-redis.selector" . -}}
{{- $installed := include "pontoon-redis.installed" (list . "apps/v1" "StatefulSet" "-master") | fromJson -}}

{{- $checksums := dict "checksum/pontoon-server" (include "pontoon-redis.files" . | sha256sum) -}}
{{- with include "pontoon-redis.givenPassword" . -}}
{{- /* More people can read pods than Secrets, so this uses scrypt, which makes guessing slow. */ -}}
{{- $_ := derivePassword 1 "maximum" . $name $.Release.Namespace | sha256sum | set $checksums "checksum/password" -}}
{{- end -}}

{{- $account := "default" -}}
{{- range list .Values.serviceAccount $master.serviceAccount -}}
{{- if and (.).name (eq (toString (.).create) "false") }}{{ $account = .name }}{{ end -}}
{{- end -}}

{{- $pullSecrets := list -}}
{{- range concat (.Values.global.imagePullSecrets | default list) (.Values.image.pullSecrets | default list) -}}
{{- $pullSecrets = kindIs "map" . | ternary . (dict "name" .) | append $pullSecrets -}}
{{- end -}}

{{- $envFrom := list -}}
{{- with $master.extraEnvVarsCM }}{{ $envFrom = append $envFrom (dict "configMapRef" (dict "name" .)) }}{{ end -}}
{{- with $master.extraEnvVarsSecret }}{{ $envFrom = append $envFrom (dict "secretRef" (dict "name" .)) }}{{ end -}}

apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "pontoon-redis.metadata" (list . "-master") | nindent 2 }}
spec:
  replicas: {{ include "pontoon-redis.replicas" . }}
  serviceName: {{ $name }}-headless
  {{- /* No pod of three becomes ready alone. checks.yaml refuses another policy for three. */}}
  podManagementPolicy: {{ dig "spec" "podManagementPolicy" "Parallel" $installed }}
  updateStrategy: {{- toYaml $master.updateStrategy | nindent 4 }}
  {{- with $master.minReadySeconds }}
  minReadySeconds: {{ . }}
  {{- end }}
  {{- if $master.persistentVolumeClaimRetentionPolicy.enabled }}
  persistentVolumeClaimRetentionPolicy: {{- omit $master.persistentVolumeClaimRetentionPolicy "enabled" | toYaml | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "pontoon-redis.merge" (list . $selector $master.podLabels .Values.commonLabels) | nindent 8 }}
      annotations: {{- include "pontoon-redis.merge" (list . $checksums $master.podAnnotations) | nindent 8 }}
    spec:
      {{- /* If this field were omitted, an upgrade would keep Bitnami's deleted account. */}}
      serviceAccountName: {{ include "pontoon-redis.render" (list . $account) | quote }}
      automountServiceAccountToken: {{ $master.automountServiceAccountToken }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ $master.terminationGracePeriodSeconds }}
      securityContext: {{- include "pontoon-redis.securityContext" (list . $master.podSecurityContext) | nindent 8 }}
      {{- $pod := pick $master "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" "runtimeClassName" "schedulerName" "hostAliases" "dnsPolicy" "dnsConfig" "initContainers" }}
      {{- $_ := set $pod "affinity" ($master.affinity | default (include "pontoon-redis.affinity" . | trim)) }}
      {{- $_ := set $pod "imagePullSecrets" (uniq $pullSecrets) }}
      {{- include "pontoon-redis.fields" (list . $pod) | trim | nindent 6 }}
      containers:
        - name: redis
          image: {{ include "pontoon-redis.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, /etc/pontoon/server/start.sh]
          {{- with $master.extraFlags }}
          args: {{- include "pontoon-redis.render" (list $ (toStrings .)) | nindent 12 }}
          {{- end }}
          workingDir: {{ quote $persistence.path }}
          ports:
            - name: redis
              containerPort: {{ $master.containerPorts.redis }}
            - name: peer
              containerPort: {{ include "pontoon-redis.peerPort" . }}
          securityContext: {{- include "pontoon-redis.securityContext" (list . $master.containerSecurityContext) | nindent 12 }}
          {{- $container := dict "env" $master.extraEnvVars "envFrom" $envFrom "lifecycle" $master.lifecycleHooks "startupProbe" $master.customStartupProbe }}
          {{- $_ := set $container "resources" ($master.resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi"))) }}
          {{- if $master.livenessProbe.enabled }}
          {{- $_ := set $container "livenessProbe" (merge (dict "tcpSocket" (dict "port" "redis")) (omit $master.livenessProbe "enabled")) }}
          {{- end }}
          {{- if $master.readinessProbe.enabled }}
          {{- $_ := set $container "readinessProbe" (merge (dict "exec" (dict "command" (list "sh" "/etc/pontoon/server/ready.sh"))) (omit $master.readinessProbe "enabled")) }}
          {{- end }}
          {{- with $master.customLivenessProbe }}{{ $_ := set $container "livenessProbe" . }}{{ end }}
          {{- with $master.customReadinessProbe }}{{ $_ := set $container "readinessProbe" . }}{{ end }}
          {{- include "pontoon-redis.fields" (list . $container) | trim | nindent 10 }}
          volumeMounts:
            - name: redis-data
              mountPath: {{ quote $persistence.path }}
              {{- if $persistence.subPath }}
              subPath: {{ quote $persistence.subPath }}
              {{- else if $persistence.subPathExpr }}
              subPathExpr: {{ quote $persistence.subPathExpr }}
              {{- end }}
            - { name: pontoon-server, mountPath: /etc/pontoon/server }
            {{- /* Only a ConfigMap that is mounted as a directory is updated in a running pod. */}}
            - { name: pontoon-members, mountPath: /etc/pontoon/members }
            - { name: pontoon-secrets, mountPath: /etc/pontoon/secrets }
            {{- if .Values.existingConfigmap }}
            - { name: pontoon-existing, mountPath: /etc/pontoon/existing }
            {{- end }}
            {{- if .Values.tls.enabled }}
            - { name: pontoon-tls, mountPath: /etc/pontoon/tls }
            {{- end }}
            {{- with $master.extraVolumeMounts }}
            {{- include "pontoon-redis.render" (list $ .) | nindent 12 }}
            {{- end }}
        {{- with $master.sidecars }}
        {{- include "pontoon-redis.render" (list $ .) | nindent 8 }}
        {{- end }}
      volumes:
        - name: pontoon-server
          configMap:
            name: {{ $name }}-server
        - name: pontoon-members
          configMap:
            name: {{ $name }}-members
        - name: pontoon-secrets
          projected:
            sources:
              - secret:
                  name: {{ include "pontoon-redis.render" (list . .Values.group.existingSecret) | default (print $name "-group") | quote }}
                  items:
                    - key: {{ empty .Values.group.existingSecret | ternary "group-secret" .Values.group.existingSecretKey | quote }}
                      path: group-secret
              {{- if .Values.auth.enabled }}
              - secret:
                  name: {{ include "pontoon-redis.render" (list . .Values.auth.existingSecret) | default $name | quote }}
                  items:
                    - key: {{ include "pontoon-redis.render" (list . (and .Values.auth.existingSecret .Values.auth.existingSecretPasswordKey)) | default "redis-password" | quote }}
                      path: password
              {{- end }}
        {{- with .Values.existingConfigmap }}
        - name: pontoon-existing
          configMap:
            name: {{ include "pontoon-redis.render" (list $ .) | quote }}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: pontoon-tls
          secret:
            secretName: {{ include "pontoon-redis.render" (list . (.Values.tls.existingSecret | default .Values.tls.certificatesSecret)) | quote }}
        {{- end }}
        {{- with $master.extraVolumes }}
        {{- include "pontoon-redis.render" (list $ .) | nindent 8 }}
        {{- end }}
  {{- if not $persistence.enabled }}
        - name: redis-data
          emptyDir: {{- include "pontoon-redis.fields" (list . (pick $persistence "medium" "sizeLimit")) | trim | default "{}" | nindent 12 }}
  {{- else if $persistence.existingClaim }}
        - name: redis-data
          persistentVolumeClaim:
            claimName: {{ include "pontoon-redis.render" (list . $persistence.existingClaim) | quote }}
  {{- else }}
  {{- $labels := include "pontoon-redis.merge" (list . $selector $persistence.labels) | fromYaml }}
  {{- range dig "spec" "volumeClaimTemplates" list $installed }}{{ $labels = .metadata.labels }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: redis-data
        {{- include "pontoon-redis.fields" (list . (dict "labels" $labels "annotations" $persistence.annotations)) | trim | nindent 8 }}
      spec:
        resources:
          requests:
            storage: {{ quote $persistence.size }}
        {{- with coalesce .Values.global.storageClass $persistence.storageClass .Values.global.defaultStorageClass }}
        storageClassName: {{ eq . "-" | ternary "" . | quote }}
        {{- end }}
        {{- include "pontoon-redis.fields" (list . (pick $persistence "accessModes" "selector" "dataSource")) | trim | nindent 8 }}
  {{- end }}
