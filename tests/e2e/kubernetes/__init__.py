"""Pontoon on a real Kubernetes cluster. This is a package so that its tests can share one."""
