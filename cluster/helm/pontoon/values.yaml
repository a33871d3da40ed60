# The settings of the chart. values.schema.json validates them, and docs/kubernetes.md is the manual.

# The image of the operator, the console and the nodes. Build it and push it to your own registry.
image:
  repository: pontoon
  # The default is the chart's appVersion. A Cache without spec.version follows this tag.
  tag: ""
  pullPolicy: IfNotPresent

# Such as [{ name: registry }]. The nodes use them too, so each Secret must also exist in every
# namespace that has a Cache.
imagePullSecrets: []

# The only namespace whose Caches the operator manages. By default, it manages all namespaces.
watchNamespace: ""

# Lets the built-in roles view, edit and admin read or change Caches.
aggregateRoles: true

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

# These two need the Prometheus Operator. Set `labels` to those that your Prometheus selects.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
