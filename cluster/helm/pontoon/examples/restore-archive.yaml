# A new cache with the newest data from backups that were taken in another namespace, in another
# Kubernetes cluster or by a console. `timeline` is the source's last cluster ID.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions
spec:
  plan: premium
  restore:
    archive:
      store: s3://my-bucket/pontoon
      credentialsSecret: backup-store
      masterKeySecret: backup-key
      timeline: c-0123456789ab
  backup:
    store: s3://my-bucket/pontoon
    credentialsSecret: backup-store
    masterKeySecret: backup-key
