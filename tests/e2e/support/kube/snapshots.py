"""Copies a namespace's objects and volumes without UIDs and owners, as a backup tool does."""

import copy
import os
import signal
import uuid

from suspension import suspend

from .api import name_of
from .caches import is_ours
from .layout import PROVISIONER

# In the order in which they are restored.
KINDS = """persistentvolumeclaims secrets configmaps serviceaccounts roles rolebindings pods
    services endpointslices caches""".split()


def stripped(item):
    """An object without what its cluster has added."""
    item = copy.deepcopy(item)
    metadata = item["metadata"]
    annotations = {k: v for k, v in metadata.get("annotations", {}).items() if "pontoon.dev" in k}
    item["metadata"] = {
        "name": metadata["name"],
        "labels": metadata.get("labels"),
        "annotations": annotations,
    }
    item.pop("status", None)

    spec = item.get("spec", {})
    if spec.get("clusterIP", "None") != "None":
        del spec["clusterIP"], spec["clusterIPs"]
    return item


class Snapshot:
    """A cache at one moment. It can be restored once."""

    def __init__(self, cache):
        namespace = cache.namespace
        cluster = namespace.cluster
        self.name = cache.name
        self.objects = {
            kind: [stripped(i) for i in namespace.list(kind) if is_ours(i) or name_of(i) == "store"]
            for kind in KINDS
        }

        pids = [cluster.pid_of(pod) for pod in cache.pods().values()]
        for pid in pids:
            suspend(pid)
        try:
            claims = self.objects["persistentvolumeclaims"]
            self.volumes = [self.copy_volume(cluster, claim) for claim in claims]
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    @staticmethod
    def copy_volume(cluster, claim):
        spec = cluster.api.get("persistentvolumes", claim["spec"]["volumeName"])["spec"]
        name = claim["spec"]["volumeName"] = f"copy-{uuid.uuid4().hex}"
        path = cluster.state.volumes / name
        cluster.run("cp", "-a", "--sparse=always", spec["local"]["path"], path)

        spec["local"]["path"] = str(path)
        spec["claimRef"] = {"name": name_of(claim)}
        annotations = {"pv.kubernetes.io/provisioned-by": PROVISIONER}
        return {"metadata": {"name": name, "annotations": annotations}, "spec": spec}

    def restore(self, namespace):
        """Creates the objects that do not exist, and returns the cache."""
        for volume in self.volumes:
            volume["spec"]["claimRef"]["namespace"] = namespace.name
            namespace.cluster.api.create("persistentvolumes", volume)

        for kind, items in self.objects.items():
            for item in items:
                if not namespace.get(kind, name_of(item)):
                    namespace.create(kind, item)
        return namespace.cache(self.name)
