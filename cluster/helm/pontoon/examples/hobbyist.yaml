# One small node.
apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: scratch
spec: { plan: hobbyist }
