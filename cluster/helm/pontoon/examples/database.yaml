# A database or queue. A write is on the disks of a majority before it is acknowledged, and writes
# are refused when memory is full. These settings are the defaults.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: orders
spec:
  plan: premium
  settings:
    durability: sync
    maxmemoryPolicy: noeviction
