"""A provisioner of local volumes: a directory that is tied to the machine of its first pod."""

import shutil
import threading
import time

from .api import TRANSIENT
from .layout import PROVISIONER

SELECTED_NODE = "volume.kubernetes.io/selected-node"


def create_volume(api, state, claim):
    metadata, spec = claim["metadata"], claim["spec"]
    machine = metadata.get("annotations", {}).get(SELECTED_NODE)
    name = f"pvc-{metadata['uid']}"
    if not machine or "volumeName" in spec or api.get("persistentvolumes", name):
        return
    (state.volumes / name).mkdir(exist_ok=True)
    on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
    annotations = {"pv.kubernetes.io/provisioned-by": PROVISIONER}
    volume = {
        "capacity": spec["resources"]["requests"],
        "accessModes": spec["accessModes"],
        "storageClassName": spec["storageClassName"],
        "persistentVolumeReclaimPolicy": "Delete",
        "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(state.volumes / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
    }
    metadata = {"name": name, "annotations": annotations}
    api.create("persistentvolumes", {"metadata": metadata, "spec": volume})


def delete_released_volume(api, state, volume):
    if volume["status"].get("phase") == "Released":
        name = volume["metadata"]["name"]
        shutil.rmtree(state.volumes / name, ignore_errors=True)
        api.delete("persistentvolumes", name)


def follow(api, state, kind, handle):
    while True:
        try:
            for resource in api.watch(kind):
                handle(api, state, resource)
        except TRANSIENT as error:
            print(f"watching {kind}: {error!r}", flush=True)
        time.sleep(1)


def provide(api, state):
    """Creates the storage classes `local` (the default) and `other`, and serves their claims."""
    for name, is_default in (("local", "true"), ("other", "false")):
        annotations = {"storageclass.kubernetes.io/is-default-class": is_default}
        storage_class = {
            "metadata": {"name": name, "annotations": annotations},
            "provisioner": PROVISIONER,
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        api.create("storageclasses", storage_class)
    handlers = {
        "persistentvolumeclaims": create_volume,
        "persistentvolumes": delete_released_volume,
    }
    for kind, handle in handlers.items():
        threading.Thread(target=follow, args=(api, state, kind, handle), daemon=True).start()
