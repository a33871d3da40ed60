# A cache that invites a standby region, with the Secret east-invitation. The other cluster reaches
# it at the address of its load balancer, unless you set service.host or region.endpoint.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: east
spec:
  plan: premium
  service: { type: LoadBalancer }
  region: { invite: true }
