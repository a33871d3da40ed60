apiVersion: pontoon.dev/v1alpha1
kind: Cache
metadata:
  name: sessions
spec: { plan: premium }
