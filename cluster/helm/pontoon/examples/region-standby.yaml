# The standby of the cache in region-source.yaml. First copy the content of the Secret
# east-invitation to this namespace.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: west
spec:
  plan: premium
  service: { type: LoadBalancer }
  region: { invitationSecret: east-invitation }
