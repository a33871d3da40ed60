"""A cluster for manual work. Run it as `tests/e2e/run --kubernetes COMMAND`.

`start` prints a value for PONTOON_KUBERNETES. The other commands and the tests use that cluster.
"""

import argparse
import os
import signal
import sys

from . import images
from .api import wait_for
from .cluster import REUSE, TAGS, reused, started
from .operator import Operator
from .programs import Unavailable


def parse_arguments():
    parser = argparse.ArgumentParser("tests/e2e/run --kubernetes", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("start", help="run a cluster with PONTOON_BIN until it is stopped")
    commands.add_parser("stop", help="remove the cluster")
    run = commands.add_parser("exec", help="run a program, such as kubectl, in its network")
    run.add_argument("program", nargs=argparse.REMAINDER)
    load = commands.add_parser("load", help=f"load a binary as {images.PONTOON}:TAG")
    load.add_argument("binary")
    load.add_argument("tags", nargs="+", metavar="tag")
    install = commands.add_parser("install", help="install or upgrade the operator with Helm")
    install.add_argument("tag", nargs="?", default=TAGS[0])
    return parser.parse_args()


def start():
    binary = os.environ.get("PONTOON_BIN") or sys.exit("set PONTOON_BIN to the binary to run")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with started(binary) as cluster:
            print(f"export {REUSE}={cluster.state.dir}", flush=True)
            cluster.keeper.wait()
    except Unavailable as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        pass


def main(args):
    if args.command == "start":
        return start()
    cluster = reused() or sys.exit(f"set {REUSE} to the value that `start` printed")
    if args.command == "stop":
        os.kill(int(cluster.state.keeper_pid.read_text()), signal.SIGTERM)
        wait_for("the cluster to be removed", lambda: not cluster.state.dir.exists())
    elif args.command == "exec":
        command = cluster.inside(args.program)
        os.execvp(command[0], command)
    elif args.command == "load":
        cluster.load_pontoon(args.binary, args.tags)
    else:
        with cluster.network():
            Operator(cluster).install(args.tag)


main(parse_arguments())
