"""A console that is killed while it creates, changes a plan, replaces, backs up and restores: the next one ends each right, and nothing is left over.

Always: a kill counts only where the work was not over yet; what is left is looked for after each. The console needs a name server.
"""
import json, os, random, signal, socket, subprocess, threading, time

import consoles
from consoles import BIN, DIR, Client, Writer, ask, check, node_of, same_digests, told, until

ZONE = "cache.test"
rng = random.Random(int(os.environ.get("SEED", "1")))


class Processes:
    """Where nodes are processes of this machine."""

    def create(self, console, name):
        return console.create(name, "premium")

    def destroy(self, console, id, role):
        """A node with its disk: its id."""
        return consoles.destroy(console, id, role)

    def crash(self, console, id, node):
        os.kill(node["pid"], signal.SIGKILL)

    def strays(self, names):
        """What the provider has beside the nodes of these names."""
        return []


class Kills:
    """`ground`: as `Processes`. `names`: the port of the console's name server."""

    def __init__(self, console, ground, names, times):
        self.console, self.ground, self.names, self.times = console, ground, names, times
        # Each that a node or a gateway ever had.
        self.addresses = set()

    def is_whole(self, id, plan="premium"):
        seen = self.console.service(id)
        roles = sorted(n["role"] for n in seen["nodes"])
        wanted = ["primary", "standby", "witness" if plan == "business" else "standby"]
        return seen["health"] == "running" and seen["service"]["plan"] == plan and not seen["service"]["restore"] and roles == wanted

    def rounds(self, what, begin):
        """`begin` begins the work, and answers what tells whether it is over, what is done while there is no console, and what holds at the end. The
        first time it is left alone, and says how long it takes."""
        takes, struck = None, 0
        for _ in range(self.times * 4 + 1):
            is_over, meanwhile, verdict = begin()
            began = time.monotonic()
            if takes is None:
                until(f"the end of {what}", is_over, 120)
                takes = time.monotonic() - began
                said = f"left alone it takes {takes:.1f} s"
            else:
                after = rng.uniform(0, takes)
                time.sleep(after)
                # By a console that has just answered that it is not.
                was_over = is_over()
                self.console.kill()
                meanwhile()
                self.console.start()
                struck += not was_over
                takes = after if was_over else takes
                said = f"killed after {after:.2f} s, " + ("which was too late to count" if was_over else f"{struck} of {self.times}")
            ok, found = verdict()
            self.tidy()
            check(f"{what}, {said}: {found}, and nothing is left over", ok)
            if struck == self.times:
                return
        raise AssertionError(f"{what}: {struck} of {self.times} kills struck while it went on")

    def tidy(self):
        def is_tidy():
            left = self.left_over()
            if left:
                time.sleep(1)
            assert not left, left
            return True
        until("the end of what is left over", is_tidy, 60)

    def left_over(self):
        """Folders, processes, containers, ports and parts of backups that are no service's."""
        ids = [s["service"]["id"] for s in self.console.api("GET", "/api/v1/services")[1]]
        left = [f"the folder of {id}" for id in os.listdir(DIR + "/services") if id not in ids]
        pids, used, names = set(), set(), []
        for id in ids:
            service = told(self.console, id)
            own = consoles.pids(id)
            # And who supervises them.
            pids |= {*own, *(int(consoles.read(f"/proc/{pid}/stat").rpartition(")")[2].split()[1]) for pid in own)}
            used |= {f"127.0.0.1:{service['port']}", *(n[at] for n in service["nodes"] for at in ("client_addr", "peer_addr", "metrics") if n[at])}
            names += [f"pontoon-{service['cluster_id']}-node-{n['id']}" for n in service["nodes"]]
            folders = {os.path.basename(n["dir"]) for n in service["nodes"]}
            left += [f"{id}/{f}" for f in os.listdir(f"{DIR}/services/{id}") if f.startswith("node-") and "." not in f and f not in folders]
        left += [f"the process {consoles.read_bytes(f'/proc/{pid}/cmdline')!r}" for pid in consoles.running(DIR + "/services/") if int(pid) not in pids]
        self.addresses |= used
        left += [f"the port {address}" for address in self.addresses - used if listens(address)]
        return left + self.ground.strays(names) + unnamed_parts()

    def end(self, id):
        self.tidy()
        self.console.api("DELETE", f"/api/v1/services/{id}")
        until("its end", lambda: self.console.api("GET", f"/api/v1/services/{id}")[0] == 404, 60)
        until("the end of its name", lambda: ask(self.names, f"{id}.{ZONE}")[0] == "NXDOMAIN")

    def create(self):
        id = self.ground.create(self.console, "created")

        def verdict():
            until("its nodes", lambda: self.is_whole(id), 90)
            serves = Client(self.console.service(id)["connection"]).do("SET", "k", "v") == b"+OK"
            until("its name", lambda: ask(self.names, f"{id}.{ZONE}")[2])
            self.end(id)
            return serves, "it served with three nodes by a name of its own, was deleted"
        return lambda: self.is_whole(id), lambda: None, verdict

    def written(self, id):
        writer = Writer(self.console.serves(id)["connection"])
        until("writes", lambda: len(writer.acknowledged) > 50)
        return writer

    def kept(self, id, writer):
        count, lost = writer.finish()
        return not lost and same_digests(id)["same"], f"0 of {count} lost, digests equal"

    def change(self, id):
        writer = self.written(id)
        plan = "business" if self.console.service(id)["service"]["plan"] == "premium" else "premium"
        status, answer = self.console.api("PATCH", f"/api/v1/services/{id}", {"plan": plan})
        assert status == 200, answer

        def verdict():
            until(plan, lambda: self.is_whole(id, plan), 90)
            return self.kept(id, writer)
        return lambda: self.is_whole(id, plan), lambda: None, verdict

    def replace(self, id):
        writer = self.written(id)
        old = self.ground.destroy(self.console, id, rng.choice(["primary", "standby"]))
        is_over = lambda: self.is_whole(id) and old not in [n["id"] for n in self.console.service(id)["nodes"]]

        def verdict():
            until(f"the replacement of node {old}", is_over, 90)
            return self.kept(id, writer)
        return is_over, lambda: goes_on(writer), verdict

    def back_up(self, id):
        writer = self.written(id)
        path = f"/api/v1/services/{id}/backups"
        bases = lambda: sum(part["kind"] == "base" for part in self.console.api("GET", path)[1])
        before = bases()

        def asks():
            try:
                self.console.api("POST", path, {"base": True})
            except OSError:
                pass
        asker = threading.Thread(target=asks, daemon=True)
        asker.start()

        def fails_over():
            old = node_of(self.console, id, "primary")
            self.ground.crash(self.console, id, old)
            until("another primary without a console", lambda: node_of(self.console, id, "primary")["id"] != old["id"])
            goes_on(writer)

        def verdict():
            asker.join(60)
            until("its nodes", lambda: self.is_whole(id), 90)
            until("a base", lambda: self.console.api("POST", path, {"base": True})[0] == 200, 90)
            ok, found = self.kept(id, writer)
            return ok and bases() > before, f"the archive is whole and takes another base, {found}"
        return lambda: not asker.is_alive(), fails_over, verdict

    def restore(self, id):
        client, then = Client(self.console.serves(id)["connection"]), str(rng.random())
        client.do("SET", "version", then)
        until("an archive", lambda: self.console.api("POST", f"/api/v1/services/{id}/backups", {})[0] == 200, 90)
        index = self.console.api("GET", f"/api/v1/services/{id}/backups")[1][-1]["last"]
        client.do("SET", "version", "later")
        status, answer = self.console.api("POST", f"/api/v1/services/{id}/restore", {"index": index})
        assert status == 202, answer

        def verdict():
            until("its nodes", lambda: self.is_whole(id), 120)
            held = Client(self.console.service(id)["connection"]).do("GET", "version")
            return held == then.encode() and same_digests(id)["same"], "it holds what it held then"
        return lambda: self.is_whole(id), lambda: None, verdict

    def all(self):
        self.rounds("create", self.create)
        id = self.ground.create(self.console, "steady")
        client = Client(self.console.serves(id)["connection"], timeout=30)
        # So much that a base takes its time.
        for n in range(20):
            client.do("SET", f"noise{n}", rng.randbytes(500_000))
        self.rounds("replacement", lambda: self.replace(id))
        self.rounds("backup", lambda: self.back_up(id))
        self.rounds("restore", lambda: self.restore(id))
        self.rounds("change of plan", lambda: self.change(id))
        self.end(id)
        self.tidy()
        check("the end of it leaves nothing", True)


def goes_on(writer):
    count = len(writer.acknowledged)
    # One may have been answered before the fault.
    until("writes without a console", lambda: len(writer.acknowledged) > count + 1)


def listens(address):
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host, int(port)), 1) as sock:
            # A port that nobody has may be given to the very socket that asks for it.
            return sock.getsockname() != sock.getpeername()
    except OSError:
        return False


def unnamed_parts():
    """Files among the parts of archives that no manifest names."""
    store, left = DIR + "/archive", []
    for cluster in os.listdir(store) if os.path.isdir(store) else []:
        if os.path.isdir(f"{store}/{cluster}/part"):
            listed = subprocess.run([BIN, "backup", "list", "--store", store, "--master-key", DIR + "/master.key", "--service", cluster, "--output", "json"],
                                    capture_output=True, text=True, timeout=60, check=True)
            named = {m["part"]["name"] for m in json.loads(listed.stdout)["manifests"]}
            left += [f"{cluster}/part/{f}" for f in os.listdir(f"{store}/{cluster}/part") if f"part/{f}" not in named]
    return left
