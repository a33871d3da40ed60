"""Creates the pairs: two encrypted regions, and a link between them that can be cut."""

import contextlib
import json
import os

from disk_keys import new_key, replace_text
from harness import Console, pontoon, wait_for
from regions import Link, Relay
from shards import free_ports_in_a_row

from .sites import TIMEOUT, ConsoleSite, DevSite, UnawaitedCluster, kill

DEV = ("single", "replicated", "shards")
CONSOLES = ("console", "two-consoles")
ALL = DEV + CONSOLES
# One console runs both regions of the remaining setup, so neither stops or has a key on its own.
SEPARATE = (*DEV, "two-consoles")


def create(setup, directory, stack):
    """Returns the source, the standby and their link. `stack` stops them."""
    keys = directory / "keys"
    keys.mkdir()
    if setup in DEV:
        return under_dev(setup, directory, keys, stack)
    return under_consoles(setup, directory, keys, stack)


def under_dev(setup, directory, keys, stack):
    plan = "business" if setup == "replicated" else "hobbyist"

    def new_site(name, *flags):
        key = new_key(keys / f"{name}.key")
        cluster = UnawaitedCluster(directory / name, plan, ["--disk-key", key, *flags])
        cluster.args[cluster.args.index("--port") + 1] = free_ports_in_a_row(3)
        stack.callback(cluster.stop)
        return DevSite(name, cluster, key)

    def wait_serving(site):
        wait_for(f"{site} to start", lambda: site.service.client().dbsize() >= 0, TIMEOUT)

    east = new_site("east", *(["--shards", 2] if setup == "shards" else []))
    east.start()
    wait_serving(east)

    west = new_site("west")
    link = stack.enter_context(contextlib.closing(Link(east.service, west.service)))
    west.start()
    wait_serving(west)
    return east, west, link


def under_consoles(setup, directory, keys, stack):
    def new_console(name):
        key = new_key(keys / f"{name}.key")
        master_key = keys / f"{name}-master.key"
        pontoon("backup", "key", "--out", master_key)
        console = Console(directory / name, ["--disk-key", key, "--master-key", master_key])
        stack.callback(console.stop)
        console.start()
        return console, key

    console, key = new_console("east")
    service_id = console.create("hobbyist", "east", encrypted_disks=True)
    east = ConsoleSite("east", console, service_id, key)

    if setup == "console":
        origin = {"standby_of": east.id}
    else:
        console, key = new_console("west")
        invitation = east.request("POST", "/standby/invitation")["invitation"]
        origin = {"standby_invitation": invitation}
    service_id = console.create("hobbyist", "west", encrypted_disks=True, **origin)
    west = ConsoleSite("west", console, service_id, key)

    return east, west, stack.enter_context(contextlib.closing(ReroutedLink(east, west)))


class ReroutedLink(Link):
    """Puts relays between two services that are paired already."""

    def __init__(self, east, west):
        self.relays = [Relay(site.service.port(), 0) for site in (east, west)]

        for site, relay in zip((west, east), self.relays, strict=True):
            file = site.service.dir / "region-link.json"
            mode = file.stat().st_mode
            replace_text(file, json.dumps(json.loads(file.read_text()) | {"peer": relay.endpoint}))
            os.chmod(file, mode)

        # The standby's open connection bypasses the relays.
        kill(west.service.primary()["pid"])
        wait_for("a call through the relay", lambda: self.relays[0].sockets, TIMEOUT)
