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
    # Libraries such as coredis and redisvl use newer commands only with 8.4.0.
    reportedVersion: 7.4.0
