# A cache with encrypted volumes. Create its Secret first:
#
#   openssl rand -hex 32 >disk.key
#   kubectl create secret generic disk-key --from-file=disk.key
#
# Keep disk.key outside Kubernetes. No node can restart without it.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions
spec:
  plan: premium
  diskEncryption:
    secretName: disk-key
