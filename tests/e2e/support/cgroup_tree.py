"""Finds the cgroup below which tests create theirs, under cgroup v1 and v2.

Always: that is the cgroup in which the tests were started, so its limits apply to all of them. The
Kubernetes sandboxes use this module too, so it imports only the standard library.
"""

import contextlib
import errno
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
# Under v2, a cgroup whose children have limits can hold no processes. They move to this child.
LEAF = "pontoon-test-processes"
DELEGATION_ATTEMPTS = 100


def memberships():
    """This process's cgroup by the controllers of each hierarchy, which are "" for cgroup v2."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return {controllers: path.lstrip("/") for _, controllers, path in lines}


def is_v2():
    """False on a hybrid host, whose v2 hierarchy has no memory controller."""
    return not any("memory" in controllers.split(",") for controllers in memberships())


def parent_cgroup(controller="memory"):
    """The directory in which to create cgroups for a controller."""
    if is_v2():
        own = ROOT / memberships()[""]
        return own.parent if own.name == LEAF else own

    paths = memberships().items()
    return next(ROOT / controller / path for key, path in paths if controller in key.split(","))


def available_controllers(cgroup):
    return set((cgroup / "cgroup.controllers").read_text().split())


def delegate(cgroup, controllers):
    """Lets the children of a cgroup use controllers, which v1 always does."""
    if not is_v2():
        return

    # Only the root of the hierarchy lacks this file, and only the root may keep its processes.
    is_root = not (cgroup / "cgroup.type").exists()
    for attempt in range(1, DELEGATION_ATTEMPTS + 1):
        if not is_root:
            move_processes(cgroup, cgroup / LEAF)
        try:
            (cgroup / "cgroup.subtree_control").write_text(" ".join(f"+{c}" for c in controllers))
            return
        except OSError as error:
            # A process has forked before it was moved.
            if error.errno != errno.EBUSY or attempt == DELEGATION_ATTEMPTS:
                raise


def move_processes(source, target):
    for pid in (source / "cgroup.procs").read_text().split():
        target.mkdir(exist_ok=True)
        with contextlib.suppress(ProcessLookupError):
            (target / "cgroup.procs").write_text(pid)
