# A new cache with the data that the cache of backup.yaml had at a past second. Choose a time within
# its status.backup.recoveryWindow.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions-before
spec:
  plan: startup
  restore:
    cache: sessions
    time: "2026-11-25T14:03:07Z"
