{{- /*
The pods. Their template does not depend on the number of nodes, so growing replaces no pod. The
witness has a StatefulSet of its own, because only its labels can keep a Service from selecting it.

Two immutable fields are taken from an installed StatefulSet, which lets `helm upgrade` replace
Bitnami's chart in place: podManagementPolicy and the labels of the volume claims.
*/ -}}
{{- range $component := compact (list (include "pontoon-redis.component" .) (and (.Values.witness).enabled "witness")) -}}
{{- with $ -}}
{{- $isWitness := eq $component "witness" -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- $master := include (ternary "pontoon-redis.witness" "pontoon-redis.master" $isWitness) . | fromJson -}}
{{- $persistence := $master.persistence -}}
{{- $selector := include (ternary "pontoon-redis.witnessSelector" "pontoon-redis.selector" $isWitness) . -}}
{{- $installed := include "pontoon-redis.installed" (list . "apps/v1" "StatefulSet" (print "-" $component)) | fromJson -}}

{{- $metrics := dict -}}
{{- if (.Values.metrics).enabled -}}
{{- $metrics = pick .Values.metrics "podLabels" "podAnnotations" -}}
{{- $_ := set $metrics "scraping" (dict "prometheus.io/scrape" "true" "prometheus.io/port" (include "pontoon-redis.statusPort" .)) -}}
{{- end -}}

{{- $hooks := include "pontoon-redis.merge" (list . $master.lifecycleHooks) | fromYaml -}}
{{- if and (include "pontoon-redis.asksBeforeStop" .) (not $hooks.preStop) -}}
{{- /* The witness waits longer than the gaps in a rollout of the servers, so it stops last. */ -}}
{{- $command := list "bash" "/etc/pontoon/server/stoppable.sh" (ternary "15" "0" $isWitness) -}}
{{- $_ := set $hooks "preStop" (dict "exec" (dict "command" $command)) -}}
{{- end -}}

{{- $checksums := dict -}}
{{- if .Values.configmapChecksumAnnotations -}}
{{- $_ := include "pontoon-redis.files" . | sha256sum | set $checksums "checksum/pontoon-server" -}}
{{- end -}}
{{- with and .Values.secretChecksumAnnotations (include "pontoon-redis.givenPassword" .) -}}
{{- /* More people can read pods than Secrets, so this uses scrypt, which makes guessing slow. */ -}}
{{- $_ := derivePassword 1 "maximum" . $name $.Release.Namespace | sha256sum | set $checksums "checksum/password" -}}
{{- end -}}

{{- $initContainers := include "pontoon-redis.render" (list . ($master.initContainers | default "[]")) | fromYamlArray -}}
{{- if and .Values.volumePermissions.enabled $persistence.enabled $master.podSecurityContext.enabled $master.containerSecurityContext.enabled -}}
{{- $initContainers = include "pontoon-redis.volumePermissions" . | fromYaml | append $initContainers -}}
{{- end -}}

{{- /* The optional fields of a pod. Those of extraPodSpec may be false, so they are kept apart. */ -}}
{{- $pod := pick $master "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" "runtimeClassName" "schedulerName" "hostAliases" "dnsPolicy" "dnsConfig" "shareProcessNamespace" -}}
{{- $_ := set $pod "affinity" ($master.affinity | default (include "pontoon-redis.affinity" . | trim)) -}}
{{- $_ := set $pod "imagePullSecrets" (include "pontoon-redis.pullSecrets" . | fromJsonArray) -}}
{{- $_ := set $pod "initContainers" $initContainers -}}
{{- $extra := include "pontoon-redis.render" (list . $master.extraPodSpec) -}}
{{- $fixed := list "automountServiceAccountToken" "containers" "enableServiceLinks" "securityContext" "serviceAccountName" "terminationGracePeriodSeconds" "volumes" -}}
{{- range $field, $_ := fromYaml $extra -}}
{{- if or (has $field $fixed) (get $pod $field) -}}
{{- fail (printf "master.extraPodSpec.%s conflicts with the field that the chart sets. Remove it, and use the value under `master` that sets this field; see the chart's values.yaml." $field) -}}
{{- end -}}
{{- end -}}

{{- $envFrom := list -}}
{{- with $master.extraEnvVarsCM }}{{ $envFrom = append $envFrom (dict "configMapRef" (dict "name" .)) }}{{ end -}}
{{- range compact (list $master.extraEnvVarsSecret (and (.Values.backup).url .Values.backup.credentialsSecret)) -}}
{{- $envFrom = append $envFrom (dict "secretRef" (dict "name" .)) -}}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "pontoon-redis.metadataOf" (list . $component (print "-" $component) $master.annotations) | nindent 2 }}
spec:
  replicas: {{ ternary 1 (include "pontoon-redis.servers" .) $isWitness }}
  serviceName: {{ $name }}-{{ ternary "witness" "headless" $isWitness }}
  {{- /* No pod of three becomes ready alone. checks.yaml refuses another policy for three. */}}
  podManagementPolicy: {{ dig "spec" "podManagementPolicy" "Parallel" $installed }}
  revisionHistoryLimit: {{ $master.revisionHistoryLimit }}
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
      labels: {{- include "pontoon-redis.merge" (list . $selector $master.podLabels .Values.commonLabels $metrics.podLabels) | nindent 8 }}
      annotations: {{- include "pontoon-redis.merge" (list . $checksums $master.podAnnotations $metrics.podAnnotations $metrics.scraping) | nindent 8 }}
    spec:
      serviceAccountName: {{ (include "pontoon-redis.account" . | fromJson).name | quote }}
      automountServiceAccountToken: {{ $master.automountServiceAccountToken }}
      enableServiceLinks: {{ $master.enableServiceLinks }}
      terminationGracePeriodSeconds: {{ $master.terminationGracePeriodSeconds }}
      securityContext: {{- include "pontoon-redis.securityContext" (list . $master.podSecurityContext) | nindent 8 }}
      {{- include "pontoon-redis.fields" (list . $pod) | trim | nindent 6 }}
      {{- with $extra }}
      {{- nindent 6 . }}
      {{- end }}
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
            {{- if not $isWitness }}
            - name: redis
              containerPort: {{ $master.containerPorts.redis }}
            {{- end }}
            - name: peer
              containerPort: {{ include "pontoon-redis.peerPort" . }}
            {{- if (.Values.sentinel).enabled }}
            - name: redis-sentinel
              containerPort: {{ .Values.sentinel.containerPorts.sentinel }}
            {{- end }}
            {{- if $metrics }}
            - name: metrics
              containerPort: {{ include "pontoon-redis.statusPort" . }}
            {{- end }}
          securityContext: {{- include "pontoon-redis.securityContext" (list . $master.containerSecurityContext) | nindent 12 }}
          {{- $container := dict "env" $master.extraEnvVars "envFrom" $envFrom "lifecycle" $hooks }}
          {{- $_ := set $container "resources" (include "pontoon-redis.resources" $master) }}
          {{- range $probe, $settings := pick $master "startupProbe" "livenessProbe" "readinessProbe" }}
          {{- $isReadiness := eq $probe "readinessProbe" }}
          {{- $check := dict "exec" (dict "command" (list "sh" (print "/etc/pontoon/server/" (ternary "ready.sh" "alive.sh" $isReadiness)))) }}
          {{- if $isWitness }}
          {{- $check = dict "httpGet" (dict "path" (ternary "/readyz" "/livez" $isReadiness) "port" (include "pontoon-redis.statusPort" $ | int)) }}
          {{- end }}
          {{- if $settings.enabled }}
          {{- $_ := set $container $probe (merge $check (omit $settings "enabled")) }}
          {{- end }}
          {{- end }}
          {{- with $master.customStartupProbe }}{{ $_ := set $container "startupProbe" . }}{{ end }}
          {{- with $master.customLivenessProbe }}{{ $_ := set $container "livenessProbe" . }}{{ end }}
          {{- with $master.customReadinessProbe }}{{ $_ := set $container "readinessProbe" . }}{{ end }}
          {{- include "pontoon-redis.fields" (list . $container) | trim | nindent 10 }}
          volumeMounts:
            - {{ include "pontoon-redis.dataMount" . | indent 14 | trim }}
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
              - downwardAPI:
                  items:
                    - { path: pod-name, fieldRef: { apiVersion: v1, fieldPath: metadata.name } }
              - secret:
                  name: {{ include "pontoon-redis.groupSecretName" . | quote }}
                  items:
                    - key: {{ empty .Values.group.existingSecret | ternary "group-secret" .Values.group.existingSecretKey | quote }}
                      path: group-secret
                  {{- /* A single node has no such Secret. A member refuses to start without it. */}}
                  optional: true
              {{- if .Values.auth.enabled }}
              - secret:
                  name: {{ include "pontoon-redis.secretName" . | quote }}
                  items:
                    - key: {{ include "pontoon-redis.secretKey" . | quote }}
                      path: password
              {{- end }}
              {{- if (.Values.backup).url }}
              - secret:
                  name: {{ include "pontoon-redis.render" (list . .Values.backup.keySecret) | quote }}
                  items:
                    - key: {{ quote .Values.backup.keySecretKey }}
                      path: backup-key
              {{- end }}
        {{- with .Values.existingConfigmap }}
        - name: pontoon-existing
          configMap:
            name: {{ include "pontoon-redis.render" (list $ .) | quote }}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: pontoon-tls
          secret:
            secretName: {{ include "pontoon-redis.tlsSecretName" . | quote }}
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
  {{- /*
  The label tells these claims from those of Bitnami's Sentinel mode. Where checks.yaml cannot see
  the cluster, it also makes Kubernetes refuse to turn that StatefulSet into this one.
  */}}
  {{- if eq $component "node" }}{{ $_ := set $labels "pontoon.dev/member" "true" }}{{ end }}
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
{{- end }}
{{- end }}
