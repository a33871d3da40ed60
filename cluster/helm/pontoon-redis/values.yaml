# The chart's settings. Except for replicaCount, group, witness, backup and ignoredValues, they have
# the names that Bitnami's Redis chart uses. value-rules.yaml sorts that chart's other values, and
# an unknown value is refused. docs/deploy/server-chart.md is the manual.

# The paths of values that only the parent chart reads, such as [host, external.port].
ignoredValues: []

global:
  imageRegistry: ""
  imagePullSecrets: []
  # storageClass overrides master.persistence.storageClass, and defaultStorageClass yields to it.
  storageClass: ""
  defaultStorageClass: ""
  redis:
    # Overrides auth.password.
    password: ""
  compatibility:
    openshift:
      # Leaves the user and group IDs to OpenShift. auto, force or disabled.
      adaptSecurityContext: auto

# The Dockerfile's target `server`. Build it and push it to your own registry.
image:
  registry: ""
  repository: pontoon-server
  # The default is the chart's appVersion.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# 1 or 3. By default, sentinel.enabled and the architecture decide.
replicaCount: null
# standalone means one node. replication means three, and adds the Service NAME-replicas.
architecture: standalone

group:
  # Three nodes derive their certificates from a secret, which must never change. Helm generates it
  # and finds it again at each upgrade. A tool that only runs `helm template`, such as Argo CD,
  # cannot find it, and needs the name of a Secret with 32 or more random characters here.
  existingSecret: ""
  existingSecretKey: group-secret
  # The number of pods that are members; by default, all. Set it to 1 before lowering replicaCount.
  # Without this value, a single node is no group, and keeps only Redis's files.
  members: null
  # The token that a node logs when the volumes of the majority are lost.
  recover: ""

# Makes the third of three nodes a witness, which votes and keeps the log, but holds no data.
witness:
  enabled: false
  # By default, it requests 100m of CPU and 128Mi of memory, and has no limits.
  resources: {}
  # The defaults of these values are those under `master`.
  persistence:
    size: ""
  affinity: {}
  nodeSelector: {}
  tolerations: []

backup:
  # s3://BUCKET/PATH, az://CONTAINER/PATH, gs://BUCKET/PATH, or a directory in
  # master.extraVolumeMounts that all pods share. It turns backups on, and makes one node a group.
  url: ""
  # A Secret with 64 hex digits. No backup can be read without them, so keep a copy outside the
  # cluster. The chart never generates or deletes this Secret.
  keySecret: ""
  keySecretKey: backup-key
  # A Secret with the store's variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  retentionDays: 7

# Gives the objects the names and ports of Bitnami's Sentinel mode, and answers as Sentinel does.
# As in that mode, the values under `replica` then apply to the pods. They override `master`.
sentinel:
  enabled: false
  masterSet: mymaster
  containerPorts:
    sentinel: 26379
  # The Service NAME. It accepts the other fields of master.service too.
  service:
    type: ClusterIP
    ports:
      redis: 6379
      sentinel: 26379
  # The Service NAME-master. It accepts the other fields of master.service too.
  masterService:
    enabled: false
    type: ClusterIP
    ports:
      redis: 6379

# The server's status port, which has its metrics and its status page, and needs no password.
metrics:
  enabled: false
  containerPorts:
    http: 9121
  podLabels: {}
  podAnnotations: {}
  # The Service NAME-metrics. It accepts the other fields of master.service too.
  service:
    enabled: true
    type: ClusterIP
    ports:
      http: 9121
  # The objects of the Prometheus Operator. Both monitors also accept scrapeTimeout, honorLabels,
  # metricRelabelings, podTargetLabels, sampleLimit and targetLimit.
  serviceMonitor:
    enabled: false
    namespace: ""
    additionalLabels: {}
    interval: 30s
    relabelings: []
  podMonitor:
    enabled: false
    namespace: ""
    additionalLabels: {}
    interval: 30s
    relabelings: []
  # Pontoon's alert rules for this release, followed by `rules`.
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    rules: []

nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""
# Used only with Sentinel, or if master.dnsPolicy is None. Otherwise the pods' search path supplies
# the domain.
clusterDomain: cluster.local
commonLabels: {}
commonAnnotations: {}
secretAnnotations: {}
# Whether a change of the configuration, or of auth.password, restarts the pods.
configmapChecksumAnnotations: true
secretChecksumAnnotations: true
# Further objects to install.
extraDeploy: []

auth:
  enabled: true
  # By default, Helm generates a password and keeps it across upgrades. A tool that only runs
  # `helm template` needs this value or existingSecret.
  password: ""
  existingSecret: ""
  existingSecretPasswordKey: ""
  # If false, the newlines at the end of the Secret's value are part of the password.
  usePasswordFiles: true
  # Whether the Sentinel port requires the password too.
  sentinel: true

# Redis directives. A volume from Bitnami's chart has its data in append-only files.
commonConfiguration: |-
  appendonly yes
  save ""
# A ConfigMap whose keys redis.conf and master.conf replace commonConfiguration and
# master.configuration.
existingConfigmap: ""

tls:
  enabled: false
  # Requires a certificate from every client.
  authClients: true
  existingSecret: ""
  certFilename: tls.crt
  certKeyFilename: tls.key
  # With authClients, the default is ca.crt.
  certCAFilename: ""

networkPolicy:
  # By default, there is a policy, except in an installed release that neither has nor needs one,
  # and in a new one that needs none and whose namespace is covered by another policy.
  enabled: null
  # If false, clients need the label NAME-client: "true", or must match the two selectors below.
  allowExternal: true
  ingressNSMatchLabels: {}
  ingressNSPodMatchLabels: {}
  # If false, the pods can reach only DNS, each other and extraEgress. By default, it is true
  # unless extraEgress is set.
  allowExternalEgress: null
  extraIngress: []
  extraEgress: []
  # If allowExternal is false, only pods that match the two selectors reach the status port.
  metrics:
    allowExternal: true
    ingressNSMatchLabels: {}
    ingressNSPodMatchLabels: {}

# An init container that gives the volume to the server's user, where fsGroup has no effect.
volumePermissions:
  enabled: false
  containerSecurityContext:
    runAsUser: 0
  extraEnvVars: []
  resources: {}
  resourcesPreset: none

# These settings apply to every pod, because any of them can become the primary.
master:
  configuration: ""
  extraFlags: []
  disableCommands: [FLUSHDB, FLUSHALL]
  containerPorts:
    # The peer port is this port plus 10000.
    redis: 6379

  persistence:
    # If false, three nodes continue by themselves when most of their pods return empty.
    enabled: true
    path: /data
    subPath: ""
    subPathExpr: ""
    # "-" selects volumes without a class.
    storageClass: ""
    accessModes: [ReadWriteOnce]
    size: 8Gi
    labels: {}
    annotations: {}
    selector: {}
    dataSource: {}
    existingClaim: ""
    # These two describe the emptyDir volume that is used without persistence.
    medium: ""
    sizeLimit: ""
  persistentVolumeClaimRetentionPolicy:
    enabled: false
    whenScaled: Retain
    whenDeleted: Retain

  service:
    type: ClusterIP
    ports:
      redis: 6379
    portNames:
      redis: tcp-redis
    nodePorts:
      redis: ""
    annotations: {}
    clusterIP: ""
    externalIPs: []
    externalTrafficPolicy: ""
    internalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerIP: ""
    loadBalancerSourceRanges: []
    sessionAffinity: ""
    sessionAffinityConfig: {}
    extraPorts: []

  pdb:
    create: true
    # Without either of these, one pod may be unavailable.
    minAvailable: ""
    maxUnavailable: ""

  # By default, a pod requests 100m of CPU and 128Mi of memory, and has no limits.
  resources: {}
  # One of Bitnami's sizes, from nano to 2xlarge. `resources` replaces it.
  resourcesPreset: none

  # Bitnami's chart uses the ID 1001, so its volumes need no new owner.
  podSecurityContext:
    enabled: true
    fsGroup: 1001
  containerSecurityContext:
    enabled: true
    runAsUser: 1001
    runAsGroup: 1001
    runAsNonRoot: true
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
    seccompProfile:
      type: RuntimeDefault

  # These two probes fail only if the server hangs, and not while it loads or has no majority.
  startupProbe:
    enabled: false
    initialDelaySeconds: 10
    periodSeconds: 5
    timeoutSeconds: 5
    failureThreshold: 6
  livenessProbe:
    enabled: true
    initialDelaySeconds: 10
    periodSeconds: 10
    timeoutSeconds: 5
    failureThreshold: 6
  readinessProbe:
    enabled: true
    periodSeconds: 3
    timeoutSeconds: 3
    failureThreshold: 3
  customLivenessProbe: {}
  customReadinessProbe: {}
  customStartupProbe: {}

  # A clean stop may write Redis's files, which takes as long as a save.
  terminationGracePeriodSeconds: 300
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 0
  revisionHistoryLimit: 10
  # The annotations of the StatefulSet.
  annotations: {}

  # soft prefers a machine for each pod, and hard requires one. affinity replaces all presets.
  podAntiAffinityPreset: soft
  podAffinityPreset: ""
  nodeAffinityPreset:
    type: ""
    key: ""
    values: []
  affinity: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  priorityClassName: ""
  runtimeClassName: ""
  schedulerName: ""

  # To use an existing account, set its name, and set create to false.
  serviceAccount:
    create: true
    # The default is NAME-master.
    name: ""
    annotations: {}
    automountServiceAccountToken: false
  automountServiceAccountToken: false

  podLabels: {}
  podAnnotations: {}
  hostAliases: []
  dnsPolicy: ""
  dnsConfig: {}
  enableServiceLinks: false
  shareProcessNamespace: false
  lifecycleHooks: {}
  extraEnvVars: []
  extraEnvVarsCM: ""
  extraEnvVarsSecret: ""
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
  sidecars: []
  # Further fields of the pod's spec.
  extraPodSpec: {}
