"""What tests of a cluster that `pontoon dev` runs share: its processes, clients over TLS, and the end of all of it."""
import http.client, json, os, shutil, socket, ssl, subprocess, sys, tempfile, time, venv

from polling import pause_since
from ports import STEADY, free_port

BIN = os.environ["PONTOON_BIN"]
TOP = tempfile.mkdtemp(prefix=f"pontoon-{os.path.basename(sys.argv[0])}-")
DIR = TOP + "/cluster"
passed = []
CALM = [f"--set={s}" for s in STEADY]
# What is said where nobody led or the answer was lost.
LOST = ("needs a primary, and none was found", "UNKNOWNOUTCOME", "CLUSTERDOWN", "unexpected end of file", "peer closed connection", "Connection reset", "Broken pipe")


def check(what, ok, *detail):
    if not ok:
        raise AssertionError(f"{what}: {' '.join(map(str, detail))[-2000:]}")
    passed.append(what)
    print(f"  ok: {what}", flush=True)


def until(what, test, seconds=120):
    end, last = time.monotonic() + seconds, None
    while time.monotonic() < end:
        try:
            last = test()
        except (OSError, ValueError, TypeError, KeyError, IndexError, StopIteration, AssertionError, subprocess.SubprocessError, http.client.HTTPException) as e:
            last = e
        if last and not isinstance(last, Exception):
            return last
        pause_since(end - seconds)
    raise AssertionError(f"{what} did not come in {seconds} s; last: {last}")


def request(*words):
    """A command as clients send it."""
    words = [w if isinstance(w, bytes) else str(w).encode() for w in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


def pontoon(*words, seconds=90):
    """What a command about the cluster prints as JSON, or, where it fails, {"failed": what it says}."""
    out = subprocess.run([BIN, *map(str, words), "--dir", DIR, "--output", "json"], capture_output=True, text=True, timeout=seconds)
    return json.loads(out.stdout) if out.stdout.strip() else {"failed": out.stderr.strip()}


def installed(name, packages, modules=()):
    """Packages of Python, and of Node.js, of the versions named, in a folder of the cache: the folder."""
    top = os.environ.get("PONTOON_CACHE", os.path.expanduser("~/.cache/pontoon")) + "/" + name
    stamp, wanted = top + "/wanted", " ".join([*packages, *modules])
    if not (os.path.exists(stamp) and open(stamp).read() == wanted):
        shutil.rmtree(top, ignore_errors=True)
        venv.create(top + "/venv", with_pip=True)
        subprocess.run([top + "/venv/bin/pip", "install", "--quiet", "--disable-pip-version-check", *packages], check=True)
        if modules:
            subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", top + "/node", *modules], check=True)
        with open(stamp, "w") as f:
            f.write(wanted)
    return top


class Authority:
    """An operator's own CA, and the certificate for clients that it gives."""

    def __init__(self, top):
        self.top = top
        os.makedirs(top)
        self.openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "ca.key",
                     "-out", "ca.pem", "-days", "2", "-subj", "/CN=an operator's own")
        self.give()

    def openssl(self, *words):
        subprocess.run(["openssl", *words], cwd=self.top, check=True, capture_output=True)

    def give(self):
        """A new certificate in the place of the one before."""
        self.openssl("req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "new.key", "-out", "new.csr",
                     "-subj", "/CN=service", "-addext", "subjectAltName=DNS:localhost")
        self.openssl("x509", "-req", "-in", "new.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-days", "2", "-copy_extensions", "copy", "-out", "new.pem")
        for end in ("key", "pem"):
            os.rename(f"{self.top}/new.{end}", f"{self.top}/service.{end}")

    def flags(self):
        return [f"--service-cert={self.top}/service.pem", f"--service-key={self.top}/service.key", f"--service-ca={self.top}/ca.pem",
                "--service-host=localhost"]

    def shown(self, port, host="127.0.0.1"):
        """Whether clients at an address are shown the newest."""
        context = ssl.create_default_context(cafile=f"{self.top}/ca.pem")
        with context.wrap_socket(socket.create_connection((host, port), 5), server_hostname="localhost") as s:
            return s.getpeercert(True) == ssl.PEM_cert_to_DER_cert(open(f"{self.top}/service.pem").read())


class Cluster:
    def __init__(self, more=(), plan="premium"):
        self.port, self.process, self.more, self.plan = free_port(), None, more, plan
        self.start()

    def start(self):
        self.process = subprocess.Popen([BIN, "dev", "--plan", self.plan, "--dir", DIR, "--port", str(self.port), *self.more],
                                        stdout=open(TOP + "/dev.log", "ab"), stderr=subprocess.STDOUT)
        until("a primary", lambda: self.primary(), 30)
        until("all nodes", self.whole, 30)

    def stop(self):
        self.process.terminate()
        self.process.wait(60)

    def told(self):
        return json.load(open(DIR + "/service.json"))

    def primary(self):
        return [n for n in self.told()["nodes"] if n["role"] == "primary"][0]

    def standby(self):
        return self.standbys()[0]

    def standbys(self):
        return [n for n in self.told()["nodes"] if n["role"] == "standby"]

    def whole(self):
        # Between two primaries all may be standbys.
        roles = [n["role"] for n in self.told()["nodes"]]
        return roles.count("primary") == 1 and set(roles) <= {"primary", "standby", "witness"}

    def command(self, *words, node=None):
        """What an operator is answered, or why not. Asked again where the primary changed: only what may be done twice."""
        at, end = ["--node", str(node)] if node else [], time.monotonic() + 30
        while True:
            out = subprocess.run([BIN, "admin", "command", "--dir", DIR, "--output", "json", *at, *words], capture_output=True, text=True, timeout=60)
            if out.returncode == 0:
                return json.loads(out.stdout)
            if time.monotonic() > end or not any(word in out.stderr for word in LOST):
                return out.stderr.strip()
            time.sleep(0.05)

    def hand_over(self, to):
        """Makes a node lead. At the word every voter may stand: where another was quicker, that one hands over as well."""
        def leads():
            told = pontoon("admin", "transfer", "--to", to)
            assert "failed" not in told or "is already the primary" in told["failed"], told
            return True
        until(f"node {to} to lead", leads)

    def shown(self, name):
        return [self.command("CONFIG", "GET", name, node=n["id"])[1] for n in self.told()["nodes"]]


class Client:
    """RESP2 over TLS from an address of this machine, perhaps with bytes of its own before the handshake."""

    def __init__(self, port, source="127.0.0.1", before=b"", login=True):
        raw = socket.create_connection(("127.0.0.1", port), 5, source_address=(source, 0))
        if before:
            raw.sendall(before)
        told = json.load(open(DIR + "/service.json"))
        context = ssl.create_default_context(cafile=told["ca"])
        self.sock = context.wrap_socket(raw, server_hostname="localhost")
        self.buffer = b""
        if login:
            assert self.do("AUTH", told["password"]) == b"+OK"

    def do(self, *args):
        self.send(*args)
        return self.reply()

    def more(self):
        got = self.sock.recv(65536)
        if not got:
            raise ConnectionError("closed")
        self.buffer += got

    def reply(self):
        while b"\r\n" not in self.buffer:
            self.more()
        line, self.buffer = self.buffer.split(b"\r\n", 1)
        if line[:1] in (b"$", b"=") and line != b"$-1":
            length = int(line[1:])
            while len(self.buffer) < length + 2:
                self.more()
            line, self.buffer = self.buffer[:length], self.buffer[length + 2:]
        return line

    def send(self, *args):
        self.sock.sendall(request(*args))

    def whole(self):
        """A reply with all that is in it; a push of RESP3 as a list too."""
        line = self.reply()
        if line[:1] in (b"*", b">") and line[1:].lstrip(b"-").isdigit():
            return [self.whole() for _ in range(int(line[1:]))]
        return line

    def silent(self, seconds=0.3):
        """Whether nothing comes for so long."""
        self.sock.settimeout(seconds)
        try:
            if not self.buffer:
                self.more()
            return False
        except TimeoutError:
            return True
        finally:
            self.sock.settimeout(None)

    def over(self, seconds=5):
        """Whether the connection ends, whatever comes before."""
        self.sock.settimeout(seconds)
        try:
            while self.sock.recv(65536):
                pass
            return True
        except TimeoutError:
            return False
        except OSError:
            return True


def run(main):
    """Runs a test, ends its cluster, and the process with its verdict."""
    name, began, failed = os.path.basename(sys.argv[0]), time.monotonic(), None
    try:
        main()
    except (AssertionError, OSError, StopIteration, subprocess.SubprocessError) as e:
        failed = e
    finally:
        subprocess.run([BIN, "dev", "stop", "--dir", DIR], capture_output=True, timeout=120)
    if failed:
        print(f"{name}: FAILED after {len(passed)} checks: {failed!r}", file=sys.stderr)
        if os.path.exists(TOP + "/dev.log"):
            print("".join(open(TOP + "/dev.log").readlines()[-20:]), file=sys.stderr)
        sys.exit(1)
    shutil.rmtree(TOP, ignore_errors=True)
    print(f"{name}: {len(passed)} checks passed in {time.monotonic() - began:.1f} s")
