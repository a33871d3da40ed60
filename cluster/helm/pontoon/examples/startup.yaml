# One node that accepts only private addresses and closes idle connections.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: jobs
spec:
  plan: startup
  disk: 8Gi
  allowList: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]
  settings:
    timeout: 300
