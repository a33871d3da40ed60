# The chart's settings. values.schema.json validates them, and docs/deploy/kubernetes.md is the manual.

# The image of the operator, the console and the nodes. Build it and push it to your own registry.
image:
  repository: pontoon
  # The default is the chart's appVersion. A Cache without spec.version follows this tag.
  tag: ""
  # Such as sha256:0123... It pins the image, whatever the tag refers to later.
  digest: ""
  pullPolicy: IfNotPresent

# Such as [{ name: registry }]. The nodes use them too, so each Secret must also exist in every
# namespace that has a Cache.
imagePullSecrets: []

# The only namespace whose Caches the operator manages. By default, it manages all namespaces.
watchNamespace: ""

# Lets the built-in roles view, edit and admin read or change Caches.
aggregateRoles: true

# Installs a ValidatingAdmissionPolicy that refuses to delete the source of a standby region.
protectSources: true

# On OpenShift, pods get no fixed user ID, and nodes may publish pod addresses. true, false or auto.
openshift: auto

networkPolicy:
  # A Cache's NetworkPolicy then admits only the clients and scrapers in its spec.networkPolicy.
  defaultDeny: false

# text or json.
logFormat: text

operator:
  # One replica works, and the others wait for its Lease.
  replicas: 2
  # With several replicas, a drain evicts them one at a time. Turn this off if only one machine can
  # run the operator.
  podDisruptionBudget: true
  resources:
    requests: { cpu: 50m, memory: 128Mi }
    limits: { memory: 512Mi }
  # Further environment variables, such as PONTOON_LOG or HTTPS_PROXY.
  env: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  affinity: {}
  priorityClassName: ""
  # Kubernetes would otherwise wait five minutes before it replaces the pod of a lost machine.
  tolerations:
    - key: node.kubernetes.io/unreachable
      operator: Exists
      effect: NoExecute
      tolerationSeconds: 30
    - key: node.kubernetes.io/not-ready
      operator: Exists
      effect: NoExecute
      tolerationSeconds: 30
  # Replaces the default constraint, which prefers different machines.
  topologySpreadConstraints: []

# The web console and REST API, which create Caches in this cluster. Caches do not need it.
console:
  enabled: false
  # The one region of the generated catalog.
  region:
    # Where the console creates Caches. It can read every Secret there, so use a namespace of its
    # own, which must exist. The default is watchNamespace, or else the release's namespace.
    namespace: ""
    storageClass: ""
    serviceType: ClusterIP
    # Such as s3://BUCKET/PATH. Without it, the console's services have no backups.
    backupStore: ""
    # Secrets in that namespace, as in a Cache's spec.backup.
    backupCredentialsSecret: ""
    backupMasterKeySecret: ""
    # A Secret in that namespace with the entry disk.key. Without it, no disks can be encrypted.
    diskKeySecret: ""
  # The text of a catalog.toml, which replaces the generated catalog. The console's rights in this
  # cluster still cover only region.namespace.
  catalog: ""
  # A Secret whose key `config` is mounted as /etc/pontoon/kube/config, for the `kubeconfig` of
  # regions in other clusters.
  kubeconfigSecret: ""
  # Further names for the console's certificate, at which browsers reach it.
  hosts: []
  # The URL that users open, such as https://console.example.com.
  publicUrl: ""
  # The addresses or CIDR blocks of proxies that set X-Forwarded-For, such as an ingress controller.
  trustedProxies: []
  # A Secret of type kubernetes.io/tls with the console's certificate. Renewal needs no restart.
  tlsSecret: ""
  # A Secret with oidc.toml and the files that it names, for single sign-on. Needs publicUrl.
  oidcSecret: ""
  service:
    type: ClusterIP
    annotations: {}
  # Holds the database, the users and the console's CA. `helm uninstall` keeps it.
  volume:
    size: 2Gi
    storageClassName: ""
  resources:
    requests: { cpu: 50m, memory: 128Mi }
    limits: { memory: 512Mi }
  # Further environment variables, such as PONTOON_WEBHOOK.
  env: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  affinity: {}
  priorityClassName: ""
  tolerations: []

# These two need the Prometheus Operator. Set `labels` to those that your Prometheus selects.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
