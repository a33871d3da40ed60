"""Runs tests under cgroup v2 on a host that has v1, in a guest kernel: Debian's User-mode Linux.

As a pytest plugin, it boots a guest for each test that is marked `cgroup_v2`, and runs the test
there. As a program, it runs pytest with its arguments in one guest.

The guest is an ordinary process, and needs no KVM. It has one slow CPU, no network but loopback,
the host's files read-only, and an empty disk for temporary files. Nothing of it outlives the run.
"""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from cgroup_tree import is_v2

KERNEL = "linux.uml"
XSTATE_SOURCE = Path(__file__).with_name("guest_xstate.c")
MEMORY_MIB = 2560
DISK_BYTES = 8 << 30
# The guest's last line of output, followed by the command's exit code.
EXIT_MARK = "the guest's command exited with "
# The kernel starts a process group, with a host process for each of the guest's. This script kills
# them when its standard input is closed, and so also when the test itself is killed.
KEEPER = '"$@" </dev/null & exec >&- 2>&-; read -r _; kill -s KILL -- $! -$!; wait'

INIT = """#!/bin/sh -e
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t ext4 /dev/ubda {scratch}
mkdir -p /dev/shm
mount -t tmpfs tmpfs /dev/shm

# As in a container or a login session, the command starts in a cgroup below the root.
mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup
echo +cpu +io +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
mkdir /sys/fs/cgroup/session
echo $$ >/sys/fs/cgroup/session/cgroup.procs

# Ethernet's packet size, and the limit on all TCP buffers that a machine of 16 GiB has.
ip link set lo mtu 1500 up
echo 190000 250000 380000 >/proc/sys/net/ipv4/tcp_mem
ulimit -n 65536

cd {directory}
code=0
{command} </dev/null || code=$?
echo "{mark}$code"
exec sleep infinity
"""


def write_init(path, scratch, command):
    variables = {
        "HOME": scratch,
        "TMPDIR": scratch,
        "PONTOON_CACHE": scratch,
        "PONTOON_BIN": os.environ["PONTOON_BIN"],
        "PYTHONDONTWRITEBYTECODE": 1,
        # A skip in the guest would look like a pass on the host. This makes it a failure.
        "CI": "true",
    }
    words = ["env", *(f"{name}={value}" for name, value in variables.items()), *command]
    path.write_text(
        INIT.format(
            scratch=shlex.quote(str(scratch)),
            directory=shlex.quote(os.getcwd()),
            command=shlex.join(map(str, words)),
            mark=EXIT_MARK,
        )
    )
    path.chmod(0o755)


def use_one_cpu():
    """Each of the guest's system calls switches between two host processes, fastest on one CPU."""
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])


def build_xstate_library(directory):
    """Compiles the library that the kernel needs on a CPU with AMX, and returns its path."""
    library = Path(directory, "xstate.so")
    # Lazy binding would run the dynamic linker on one of the kernel's small stacks.
    flags = ["-O2", "-shared", "-fPIC", "-Wl,-z,now"]
    subprocess.run(["cc", *flags, "-o", library, XSTATE_SOURCE, "-ldl"], check=True)
    return library


@contextlib.contextmanager
def booted(command):
    """Starts a guest that runs `command`, and yields the lines of its console."""
    with tempfile.TemporaryDirectory(prefix="pontoon-guest-") as top:
        disk, scratch, init = (Path(top, name) for name in ("disk", "tmp", "init"))
        scratch.mkdir()
        write_init(init, scratch, command)
        with disk.open("w") as file:
            file.truncate(DISK_BYTES)
        lazily = "lazy_itable_init=1,lazy_journal_init=1"
        subprocess.run(["mkfs.ext4", "-q", "-E", lazily, disk], check=True)

        options = [f"mem={MEMORY_MIB}M", f"uml_dir={top}", f"ubd0={disk}", f"init={init}"]
        options += "root=/dev/root rootfstype=hostfs rootflags=/ ro quiet".split()
        options += ["con=null", "con0=null,fd:1"]
        preload = f"LD_PRELOAD={build_xstate_library(top)}"
        with subprocess.Popen(
            ["sh", "-c", KEEPER, "sh", "env", preload, KERNEL, *options],
            # The guest's memory is an unlinked file there.
            env={**os.environ, "TMPDIR": "/dev/shm"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
            preexec_fn=use_one_cpu,
        ) as kernel:
            yield kernel.stdout


def run(command):
    """Runs a command in a new guest and prints its output. Returns its exit code."""
    with booted(command) as console:
        for line in console:
            if EXIT_MARK in line:
                return int(line.split(EXIT_MARK)[1])
            print(line, end="", flush=True)
    raise RuntimeError("the guest kernel stopped before its command had finished")


def run_pytest(*args):
    return run([sys.executable, "-m", "pytest", "--color=no", *args])


def pytest_itemcollected(item):
    """A guest needs minutes of CPU time."""
    if item.get_closest_marker("cgroup_v2") and not is_v2():
        item.add_marker("ci")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """The test's fixtures are set up on the host too, so they should start nothing themselves."""
    if is_v2() or not pyfuncitem.get_closest_marker("cgroup_v2"):
        return None
    if not shutil.which(KERNEL):
        pytest.skip("needs cgroup v2, or the package user-mode-linux")

    if code := run_pytest("--long", "-qs", f"{pyfuncitem.path}::{pyfuncitem.name}"):
        pytest.fail(f"pytest exited with {code} in the guest; see its output", pytrace=False)
    return True


if __name__ == "__main__":
    if not shutil.which(KERNEL):
        sys.exit(f"{KERNEL} was not found; install the package user-mode-linux")
    sys.exit(run_pytest(*sys.argv[1:]))
