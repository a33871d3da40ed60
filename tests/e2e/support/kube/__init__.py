"""A real Kubernetes cluster of three machines for the tests, without a registry or a route out.

    pytest or __main__ (cluster.py)
      keeper.py            outside the namespaces; removes everything when its parent exits
        plane.py           etcd, API server, controllers, scheduler, DNS, S3, volumes
          machine.py x 3   containerd, kubelet, kube-proxy

These processes share a state directory, which layout.py describes.
"""
