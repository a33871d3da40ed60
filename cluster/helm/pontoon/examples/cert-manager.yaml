# A cache that presents a certificate from cert-manager to its clients. It assumes the namespace
# `default`, and a ClusterIssuer `internal-ca` that signs names inside the cluster.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: sessions
spec:
  secretName: sessions-tls
  issuerRef: { kind: ClusterIssuer, name: internal-ca }
  dnsNames:
    - sessions.default.svc
    - sessions-replica.default.svc
    - sessions-any.default.svc
    # Only for drivers that follow redirects to a node.
    - "*.sessions-nodes.default.svc"
---
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions
spec:
  plan: premium
  tlsSecret: sessions-tls
