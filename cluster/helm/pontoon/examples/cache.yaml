# A cache, for data that can be computed again. Replies do not wait for the disks, so a crash can
# lose up to asyncLagMs of writes. Keys are evicted when memory is full.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: fragments
spec:
  plan: business
  settings:
    durability: async
    asyncLagMs: 100
    maxmemoryPolicy: allkeys-s3fifo
