# A primary, a standby and a witness, used as a cache that evicts keys when its memory is full.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: pages
spec:
  plan: business
  memory: 2Gi
  cpu: 1
  settings:
    maxmemoryPolicy: allkeys-lru
