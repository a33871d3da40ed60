"""Services that a console creates in a Kubernetes region, through its CLI, API and pages.

The console has only the rights that the chart grants it.
"""

import http.client
import json
import re
import shutil
import ssl
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
import redis
import yaml

import harness
from harness import pontoon, stop_process
from kube.api import name_of, wait_for
from kube.caches import column
from kube.cluster import TAGS, fetch
from kube.images import PONTOON
from kube.layout import S3_URL
from kube.operator import CHART
from ports import free_port

# The first fetch of a peer needs the host's network, so it must precede the `kube` fixture.
needs_peer = pytest.mark.usefixtures("peer_is_installed")

PLAN = """
[[plan]]
id = "{id}"
name = "{id}"
nodes = "some"
memory_mib = {memory}
disk_mib = 2048
cpu_percent = 100
history = "1 day"
history_days = 1
price = "free"
"""
REGIONS = """
[[cloud]]
id = "aws"
name = "AWS"
[[cloud.region]]
id = "local"
name = "This machine"
[[cloud.region]]
id = "eu-central-1"
name = "Frankfurt"
backup_store = "{store}"
[cloud.region.kubernetes]
kubeconfig = "{kubeconfig}"
context = "frankfurt"
namespace = "{namespace}"
backup_credentials_secret = "{credentialsSecret}"
disk_key_secret = "disk-key"
"""


@pytest.fixture(scope="session")
def peer_is_installed():
    harness.peer_binary("redis-7.2")


def chart_console(namespace):
    """The objects of the chart's console, for a release in `namespace`."""
    values = f"image.repository={PONTOON},image.tag={TAGS[0]}"
    release = ["pontoon", CHART, "--namespace", namespace.name, "--set-string", values]
    only = ["--set", "console.enabled=true", "--show-only", "templates/console.yaml"]
    return list(yaml.safe_load_all(namespace.cluster.helm("template", *release, *only).stdout))


def delete_backups(cache):
    """Deletes the files of a cache's current timeline from the S3 emulator."""
    resource = cache.resource()
    bucket, path = resource["spec"]["backup"]["store"].removeprefix("s3://").split("/")
    listing = fetch(f"{S3_URL}/{bucket}?prefix={path}/{resource['status']['clusterId']}")
    keys = re.findall("<Key>(.*?)</Key>", listing)
    assert keys, listing
    secret = cache.namespace.secret(resource["spec"]["backup"]["credentialsSecret"])
    user = f"{secret['AWS_ACCESS_KEY_ID']}:{secret['AWS_SECRET_ACCESS_KEY']}"
    signed = ["--aws-sigv4", f"aws:amz:{secret['AWS_REGION']}:s3", "--user", user]
    urls = [f"{S3_URL}/{bucket}/{key}" for key in keys]
    cache.namespace.cluster.run("curl", "-fsS", "--noproxy", "*", "-X", "DELETE", *signed, *urls)


class Region:
    """A console on the host whose region eu-central-1 is a test's namespace."""

    def __init__(self, namespace, new_console, directory, flags=("--bind", "127.0.0.1")):
        self.namespace, self.kubeconfig = namespace, directory / "kubeconfig"
        for item in chart_console(namespace):
            if item["kind"] in ("ServiceAccount", "Role", "RoleBinding"):
                namespace.create(item["kind"].lower() + "s", item)
        self.token = namespace.kubectl("create", "token", "pontoon-console").stdout.strip()
        self.write_kubeconfig()
        sizes = {"startup": 256, "business": 256, "premium": 320}
        text = "".join(PLAN.format(id=plan, memory=memory) for plan, memory in sizes.items())
        for tag in TAGS:
            text += f'[[release]]\nid = "r{tag}"\nname = "{tag}"\nimage = "{PONTOON}:{tag}"\n'
        place = {"kubeconfig": self.kubeconfig, "namespace": namespace.name}
        catalog = directory / "catalog.toml"
        catalog.write_text(text + REGIONS.format(**place, **namespace.backup_store()))
        self.console = new_console("--catalog", catalog, *flags)

    def write_kubeconfig(self, **changes):
        (cluster,) = yaml.safe_load(self.namespace.cluster.kubeconfig.read_text())["clusters"]
        config = {
            "clusters": [{"name": "test", "cluster": {**cluster["cluster"], **changes}}],
            "users": [{"name": "console", "user": {"token": self.token}}],
            "contexts": [{"name": "frankfurt", "context": {"cluster": "test", "user": "console"}}],
        }
        self.kubeconfig.write_text(yaml.safe_dump(config))

    def cli(self, *args, check=True):
        """Runs `pontoon service`, and returns its JSON or, with check=False, its error."""
        where = ["--dir", self.console.dir, "--url", f"https://localhost:{self.console.port}"]
        done = pontoon("service", *args, *where, "--output", "json", check=check, timeout=600)
        assert check or done.returncode != 0, done.stdout
        return json.loads(done.stdout) if check else done.stderr

    def create(self, plan, region="eu-central-1", workload="database", flags=()):
        spec = ["--name", "Café <1>", "--plan", plan, "--cloud", "aws", "--region", region]
        service = Service(self, self.cli("create", *spec, "--workload", workload, *flags)["id"])
        service.wait_running()
        return service

    def restart(self, meanwhile=lambda: None):
        stop_process(self.console.process)
        meanwhile()
        self.console.start()

    def pages(self):
        """Signs in as a browser does, and returns a function that loads a page."""
        context = ssl.create_default_context(cafile=self.console.dir / "ca.pem")

        def send(path, cookie="", form=None):
            browser = http.client.HTTPSConnection("localhost", self.console.port, context=context)
            headers = {"Cookie": cookie, "Content-Type": "application/x-www-form-urlencoded"}
            body = form and urllib.parse.urlencode(form)
            browser.request("POST" if form else "GET", path, body, headers)
            response = browser.getresponse()
            text = response.read().decode()
            browser.close()
            assert response.status < 400, text
            cookies = response.headers.get_all("Set-Cookie") or []
            return text, "; ".join(cookie.split(";")[0] for cookie in cookies)

        text, cookie = send("/sign-in")
        password = (self.console.dir / "operator-password").read_text().strip()
        csrf = re.search(r'name="csrf" value="(\w+)"', text)[1]
        _, cookie = send("/sign-in", cookie, dict(csrf=csrf, name="operator", password=password))
        return lambda path: send(path, cookie)[0]


class Service:
    def __init__(self, region, service_id):
        self.region, self.id = region, service_id
        self.cache = region.namespace.cache(service_id)

    def cli(self, verb, *args, **options):
        return self.region.cli(verb, self.id, *args, **options)

    def get(self, path=""):
        status, body = self.region.console.api("GET", f"/services/{self.id}{path}")
        assert status == 200, body
        return body

    def post(self, path, **request):
        status, body = self.region.console.api("POST", f"/services/{self.id}{path}", request)
        assert status == 200, body
        return body

    def wait(self, what, condition):
        def probe():
            overview = self.get()
            assert condition(overview), {**overview, "connection": None}
            return overview

        return wait_for(what, probe, 300)

    def wait_running(self):
        return self.wait(
            "health", lambda o: o["health"] == "running" and not o["service"]["restore"]
        )

    def wait_deleted(self):
        wait_for("a 404", lambda: self.region.console.api("GET", f"/services/{self.id}")[0] == 404)

    def set_window(self, start):
        self.cli("window", "--day", start.strftime("%A").lower(), "--hour", start.hour)

    def node(self, role):
        return wait_for(role, lambda: [n["id"] for n in self.get()["nodes"] if n["role"] == role])[
            0
        ]

    def events(self, kind):
        events = self.region.cli("events", self.id, "--count", 1000)
        return [event["text"] for event in events if event["kind"] == kind]

    def wait_event(self, kind, part=""):
        def texts():
            return [e["text"] for e in self.region.console.events(self.id) if e["kind"] == kind]

        wait_for(f"an event {kind} with {part!r}", lambda: any(part in text for text in texts()))

    def do(self, *command, **options):
        """Runs a command with the console's connection details, once the Service is routed."""
        connection = self.get()["connection"]
        options = {"password": connection["password"], "ssl_ca_data": connection["ca"], **options}

        def connect():
            client = self.cache.client(**options)
            return client.ping() and client

        with wait_for("a connection", connect, transient=redis.RedisError) as client:
            return client.execute_command(*command)


@pytest.fixture
def region(namespace, new_console, tmp_path):
    return Region(namespace, new_console, tmp_path)


def use_team_features(service, directory):
    """Uses limited users, alerts and the data tools, which all reach the pods through tunnels."""
    service.cli("alerts", "--set", "connections=0", "--for", 0)
    user = service.cli("add-user", "--name", "shop", "--keys", "cart:*", "--allow", "@all")
    assert service.do("SET", "cart:1", "boots", username="shop", password=user["password"])
    assert service.post("/users/shop/check", command="GET key")["allowed"] is False

    assert service.cli("command", "GET", "cart:1")["reply"] == "boots"
    assert "NOPERM" in service.post("/data/command", command="CONFIG GET *")["text"]
    service.cli("export", directory / "dump.rdb")
    assert b"boots" in (directory / "dump.rdb").read_bytes()
    service.cli("delete-keys", "--pattern", "cart:*", "--yes")
    assert service.do("KEYS", "*") == ["key"]

    with service.cache.client() as client, ThreadPoolExecutor() as pool:

        def hottest_keys():
            sample = pool.submit(service.get, "/data/hot-keys?time_limit_ms=200")
            while not sample.done():
                client.get("key")
            return sample.result()["keys"]

        assert wait_for("a hot key", hottest_keys)[0]["name"] == "key"
        service.wait_event("alert")


def test_a_service_is_created_used_and_deleted(region, namespace, tmp_path):
    service = region.create("business", workload="cache")
    assert service.do("CLIENT", "DURABILITY") == "async"
    assert service.do("INFO", "memory")["maxmemory_policy"] == "allkeys-s3fifo"
    overview, secret = service.get(), service.cache.connection()
    assert column(overview, "role") == ["primary", "standby", "witness"]
    assert overview["connection"]["uri"] == secret["uri"]
    assert overview["connection"]["replica_uri"] == secret["replica-uri"]
    assert not list(region.console.dir.glob("services/*"))
    service.do("SET", "key", "value")

    service.cli("settings", "--set", "maxmemory-policy=allkeys-lru")
    assert service.do("INFO", "memory")["maxmemory_policy"] == "allkeys-lru"
    use_team_features(service, tmp_path)
    standby = service.node("standby")
    assert service.cli("switchover") == {"node": standby}
    wait_for("the Service to follow", lambda: service.cache.primary() == f"{service.id}-{standby}")
    assert service.do("GET", "key") == "value"
    service.wait_event("serving")
    service.wait("the mode", lambda o: o["durability"] and o["durability"]["mode"] == "async")
    wait_for("the status", lambda: service.cache.status()["durability"]["mode"] == "async")

    service.cli("delete", "--yes")
    service.wait_deleted()
    assert not namespace.list("caches")
    assert not list(region.console.dir.glob("kubernetes/*"))


@pytest.mark.long
def test_a_service_is_changed_and_inspected(region, namespace):
    service = region.create("business")
    service.do("SET", "key", "value")
    service.cache.change(settings={"timeout": 700})
    assert [o["service"]["id"] for o in region.cli("list")] == [service.id]

    password = service.cli("add-user", "--name", "reports", "--preset", "read-only")["password"]
    assert service.do("GET", "key", username="reports", password=password) == "value"
    assert [user["name"] for user in service.cli("users")] == ["default", "reports"]
    service.cli("remove-user", "--name", "reports")
    assert [key["name"] for key in service.get("/keys")["keys"]] == ["key"]
    service.do("EVAL", "for i = 1, 2e7 do end", 0)
    assert any("2e7" in entry["command"] for entry in service.get("/slow"))
    assert "primary" in service.get(f"/nodes/{service.node('primary')}/log")
    assert wait_for("a sample", lambda: service.get("/samples"))[-1]["used_memory"] > 0

    page, path = region.pages(), f"/services/{service.id}"
    assert "Café &lt;1&gt;" in page("/")
    assert ">Frankfurt (aws/eu-central-1)<" in page("/new")
    assert ">This machine (label: aws/local)<" in page("/new")
    assert service.get()["connection"]["uri"] in page(path + "?reveal=yes")
    parts = dict(settings="allow-list", users="default", slow="2e7", clients="job", logs="Node 3")
    with service.cache.client(client_name="job") as client:
        client.ping()
        for name, part in {**parts, "data?key=key": "value"}.items():
            assert part in page(f"{path}/{name}"), name

    old = service.get()["connection"]["password"]
    assert service.cli("password", "--overlap", 15)["connection"]["password"] != old
    assert service.do("PING", password=old) and service.do("PING")
    service.wait_event("password", "expired")
    with pytest.raises(redis.AuthenticationError):
        service.cache.client(password=old).ping()

    node = service.node("primary")
    pod = f"{service.id}-{node}"
    uid = namespace.get("pods", pod)["metadata"]["uid"]
    service.cli("restart-node", "--node", node)
    assert service.node("primary") != node
    service.wait_running()
    assert namespace.get("pods", pod)["metadata"]["uid"] != uid

    service.cli("rename", "--name", "carts")
    service.set_window(datetime.now(UTC) + timedelta(days=2))
    service.cli("backup-hour", "--hour", 5)
    service.cli("plan", "--to", "premium", "--wait")
    assert column(service.get(), "role") == ["primary", "standby", "standby"]
    assert column(service.cache.status(), "memoryMib") == [320] * 3
    assert service.cli("upgrade", "--to", f"r{TAGS[1]}")["service"]["release"] == f"r{TAGS[0]}"

    def has_started():
        service.set_window(datetime.now(UTC))
        return service.get()["service"]["release"] == f"r{TAGS[1]}"

    wait_for("the upgrade to start in its window", has_started)
    service.wait_running()
    assert column(service.cache.status(), "version") == [TAGS[1]] * 3

    service.cli("power", "off")
    wait_for("the pods to stop", lambda: not service.cache.pods())
    assert service.get()["health"] == "off"
    service.cli("power", "on")
    service.wait_running()
    assert service.do("GET", "key") == "value"
    resource = service.cache.resource()
    assert resource["metadata"]["annotations"]["console.pontoon.dev/name"] == "carts"
    assert resource["spec"]["backup"]["hour"] == 5
    assert resource["spec"]["settings"] == {"timeout": 700}


@pytest.mark.long
@needs_peer
def test_data_is_imported_backed_up_forked_and_restored(region, namespace, new_peer):
    service, source = region.create("startup"), new_peer()
    source.client().mset({f"key{n}": n for n in range(1000)})
    service.cli("import", "--source", source.uri)
    source.client().set("key", "before")
    wait_for("the import", lambda: service.do("GET", "key") == "before")
    service.cli("cut-over")
    service.wait_event("import", "the data is complete")

    service.wait_event("proof")
    assert "base" in [file["kind"] for file in service.cli("backup", "--full")]
    service.do("SET", "other", "value")
    (log,) = service.cli("backup")
    assert log["kind"] == "log"
    assert [file["kind"] for file in service.cli("backups")].count("base") == 2
    service.do("SET", "key", "after")

    fork = ["--name", "copy", "--plan", "startup"]
    assert "choose a point" in service.cli("fork", *fork, "--index", 10**9, check=False)
    wait_for("the failed fork to be deleted", lambda: len(namespace.list("caches")) == 1)
    forked = service.cli("fork", *fork, "--index", log["last"], "--wait")
    assert forked["index"] == log["last"]
    copy = Service(region, forked["service"]["id"])
    assert copy.do("GET", "key") == "before"

    copy.wait_event("proof")
    copy.do("SET", "key", "kept")
    delete_backups(copy.cache)
    copy.cli("restore", "--yes")
    copy.wait_event("problem", "cannot carry out")
    copy.wait_running()
    assert copy.do("GET", "key") == "kept"

    for point in (["--time", "2020-01-01T00:00:00Z"], ["--index", 10**9]):
        assert "choose a point" in service.cli("restore", *point, "--yes", check=False)
    uri = service.get()["connection"]["uri"]
    service.cli("restore", "--index", log["last"], "--yes")
    region.restart()
    assert service.wait_running()["connection"]["uri"] == uri
    assert service.do("GET", "key") == "before"
    assert "restoreInPlace" not in service.cache.resource()["spec"]
    assert len(service.cache.events("Restored")) == 1

    namespace.delete("caches", service.id)
    service.wait("the loss to be shown", lambda o: o["health"] == "down" and "fork" in o["doing"])
    rescued = service.cli("fork", *fork, "--wait")
    assert Service(region, rescued["service"]["id"]).do("GET", "key") == "before"
    assert not namespace.get("caches", service.id)


@pytest.mark.long
def test_a_lost_majority_is_recovered_from_the_chosen_disk(region):
    service = region.create("premium")
    service.cache.wait_backed_up()
    service.do("SET", "key", "not archived")
    survivor = service.node("primary")
    for pod in set(service.cache.pods()) - {f"{service.id}-{survivor}"}:
        service.cache.wipe(pod)
    options = service.wait("recovery options", lambda o: len(o["left"]) == 2)["left"]
    assert [option["node"] for option in options] == [survivor, None]
    service.cli("recover", "--confirm", options[0]["confirm"], "--wait")
    assert service.do("GET", "key") == "not archived"
    assert column(service.get(), "role") == ["primary", "standby", "standby"]


@pytest.mark.long
def test_the_console_survives_an_unreachable_cluster_and_a_lost_database(region, namespace):
    service = region.create("startup")
    service.wait_event("serving")
    region.restart(lambda: region.write_kubeconfig(server=f"https://127.0.0.1:{free_port()}"))
    service.wait("the outage", lambda o: o["health"] == "degraded" and "cannot reach" in o["doing"])
    service.wait_event("problem", "cannot reach the Kubernetes API")
    local = region.create("startup", "local")
    assert region.console.service(local.id).client().ping()
    service.cli("backup-hour", "--hour", 7)
    service.cli("window", "--day", "friday", "--hour", 1)

    region.write_kubeconfig()
    before = service.wait_running()["service"]
    assert service.cache.resource()["spec"]["backup"]["hour"] == 7
    service.cli("backup", "--full")
    service.wait_event("backup", service.cache.wait_event("Backup"))
    assert len(service.events("serving")) == 1

    def lose_database():
        for path in region.console.dir.glob("console.db*"):
            path.unlink()
        shutil.rmtree(region.console.dir / "kubernetes")

    generation = service.cache.resource()["metadata"]["generation"]
    region.restart(lose_database)
    after = service.wait_running()["service"]
    assert {**after, "created_ms": 0} == {**before, "created_ms": 0}
    assert service.events("adopted")
    assert service.cache.resource()["metadata"]["generation"] == generation
    assert [name_of(cache) for cache in namespace.list("caches")] == [service.id]

    def lose_organization():
        lose_database()
        owner = "console.pontoon.dev/organization=o-lost"
        namespace.kubectl("annotate", "cache", service.id, "--overwrite", owner)

    region.restart(lose_organization)
    problems = "/events?kind=problem"
    console = region.console
    wait_for("the adoption", lambda: "password o-lost" in str(console.api("GET", problems)))
    assert console.api("GET", f"/services/{service.id}")[0] == 404


@pytest.mark.long
def test_the_charts_console_creates_services_in_its_own_cluster(namespace):
    namespace.kubectl("apply", "-f", "-", input=yaml.safe_dump_all(chart_console(namespace)))
    namespace.kubectl("rollout", "status", "deployment/pontoon-console")

    def cli(*args):
        command = ["pontoon", "service", *args, "--output", "json"]
        return json.loads(
            namespace.kubectl("exec", "deployment/pontoon-console", "--", *command).stdout
        )

    place = ["--cloud", "kubernetes", "--region", "in-cluster"]
    created = cli("create", "--name", "sessions", "--plan", "hobbyist", *place, "--wait")
    assert created["connection"]["uri"] == namespace.cache(created["id"]).connection()["uri"]
    assert any("no backups" in note for note in created["limits"])
    assert [user["name"] for user in cli("users", created["id"])] == ["default"]


@pytest.mark.long
def test_a_service_with_shards_is_restored_forked_and_deleted_as_one(region):
    created = region.cli(
        "create", "--name", "wide", "--plan", "startup", "--region", "eu-central-1", "--shards", 2
    )
    service = Service(region, created["id"])
    assert [shard["health"] for shard in service.wait_running()["shards"]] == ["running"] * 2

    def run(target, command):
        return [target.post("/data/command", command=command.format(key))["text"] for key in "ab"]

    run(service, "SET {} before")
    service.post("/backups", base=True)
    moment = (datetime.now(UTC) + timedelta(seconds=2)).replace(microsecond=0)
    wait_for("that time to pass", lambda: datetime.now(UTC) > moment + timedelta(seconds=1))
    run(service, "SET {} after")

    fork = Service(
        region, service.cli("fork", "--name", "fork", "--plan", "startup")["service"]["id"]
    )
    fork.wait_running()
    assert run(fork, "GET {}") == ['"after"'] * 2

    service.cli("restore", "--time", moment.isoformat(), "--yes")
    service.wait_running()
    assert run(service, "GET {}") == ['"before"'] * 2
    assert "Nodes of shard 1" in region.pages()(f"/services/{service.id}-shard-1")

    fork.cli("delete", "--yes")
    fork.wait_deleted()
    wait_for("its Caches to go", lambda: len(region.namespace.list("caches")) == 2)

    for count in (3, 1):
        service.post("/reshard", shards=count)
        assert max(len(service.wait_running()["shards"]), 1) == count
        assert run(service, "GET {}") == ['"before"'] * 2
    assert service.events("problem") == []
