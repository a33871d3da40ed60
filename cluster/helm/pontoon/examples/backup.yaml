# A cache with backups in S3. Create the bucket and the two Secrets first:
#
#   kubectl create secret generic backup-store --from-literal=AWS_REGION=eu-central-1 \
#       --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   pontoon backup keygen --out master.key
#   kubectl create secret generic backup-key --from-file=master.key
#
# Keep master.key outside Kubernetes. No backup can be read without it.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions
spec:
  plan: premium
  backup:
    store: s3://my-bucket/pontoon
    credentialsSecret: backup-store
    masterKeySecret: backup-key
    hour: 3
