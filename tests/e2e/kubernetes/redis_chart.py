"""Renders and installs the chart pontoon-redis as the dependency `redis` of the release `shop`."""

import json
import os
import shutil
import subprocess
import tomllib

import redis
import yaml
from redis.backoff import NoBackoff
from redis.retry import Retry

from harness import REPOSITORY
from kube import images
from kube.api import has_condition, name_of, wait_for
from kube.cluster import TAGS
from kube.writer import Writer

CHART = REPOSITORY / "cluster/helm/pontoon-redis"
VERSION = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
NAMESPACE = "web"
MASTER = "shop-redis-master"
NODE = "shop-redis-node"
WITNESS = "shop-redis-witness"
PODS = [f"{MASTER}-{number}" for number in range(3)]


def write_chart(directory, objects=(), **fields):
    (directory / "templates").mkdir(parents=True)
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", **fields}
    (directory / "Chart.yaml").write_text(yaml.safe_dump(chart))
    (directory / "templates/objects.yaml").write_text(yaml.safe_dump_all(objects))
    return directory


def write_parent(directory):
    dependency = {"name": "pontoon-redis", "alias": "redis", "version": VERSION}
    write_chart(directory, dependencies=[dependency])
    shutil.copytree(CHART, directory / "charts/pontoon-redis")
    return directory


def as_parent(values):
    """The values of a parent that passes `values` to its dependency."""
    return json.dumps({"redis": values, "global": values.get("global", {})})


class Renderer:
    """Calling it returns the objects by their kind and name.

    `lookup` finds the objects in `api`. With `offline`, it finds nothing, as under Argo CD.
    """

    def __init__(self, helm, parent, api):
        self.helm, self.parent, self.api = helm, parent, api
        self.kubeconfig = parent.with_name("kubeconfig")
        self.kubeconfig.write_text(api.kubeconfig())

    def attempt(self, values, *flags, offline=False):
        command = [self.helm, "template", "shop", self.parent, "--namespace", NAMESPACE, *flags]
        command += ["--kubeconfig", self.kubeconfig, "--values", "-"]
        if not offline:
            command += ["--dry-run=server", "--disable-openapi-validation"]
        environment = os.environ | {"KUBECACHEDIR": str(self.parent.with_name("cache"))}
        options = {"capture_output": True, "text": True, "env": environment}
        return subprocess.run(command, input=as_parent(values), **options)

    def __call__(self, values, *flags, **options):
        done = self.attempt(values, *flags, **options)
        assert done.returncode == 0, done.stderr
        return {(o["kind"], name_of(o)): o for o in yaml.safe_load_all(done.stdout) if o}

    def refusal(self, values, **options):
        done = self.attempt(values, **options)
        assert done.returncode != 0
        return done.stderr


def nested(flat):
    """Turns {"a.b": 1} into {"a": {"b": 1}}."""
    values = {}
    for path, value in flat.items():
        *sections, name = path.split(".")
        section = values
        for key in sections:
            section = section.setdefault(key, {})
        section[name] = value
    return values


def pod_template(objects, name=MASTER):
    return objects["StatefulSet", name]["spec"]["template"]


def directives(objects, file="server.conf"):
    return objects["ConfigMap", "shop-redis-server"]["data"][file].splitlines()


def members(objects):
    return objects["ConfigMap", "shop-redis-members"]["data"]["members"].split()


class Release:
    """The release `shop` of the parent chart, in a namespace that enforces `restricted`."""

    name = "shop"

    def __init__(self, namespace, chart):
        self.namespace, self.chart = namespace, chart
        self.values = {"image": {"repository": images.SERVER, "tag": TAGS[0]}}

    def has(self, feature):
        return self.values.get(feature, {}).get("enabled")

    @property
    def service(self):
        return "shop-redis" if self.has("sentinel") else MASTER

    @property
    def pods(self):
        """The names of the three nodes."""
        pods = [f"{NODE if self.has('sentinel') else MASTER}-{number}" for number in range(3)]
        return [*pods[:2], f"{WITNESS}-0"] if self.has("witness") else pods

    def helm(self, verb, *args, **options):
        where = ["--namespace", self.namespace.name]
        return self.namespace.cluster.helm(verb, self.name, *args, *where, **options)

    def upgrade(self, check=True, **changes):
        """Installs or upgrades, and keeps the changes if Helm accepts them."""
        values = self.values | changes
        arguments = [self.chart, "--install", "--values", "-"]
        done = self.helm("upgrade", *arguments, input=as_parent(values), check=check)
        if done.returncode == 0:
            self.values = values
        return done

    def pod(self, number):
        return self.namespace.get("pods", self.pods[number])

    def identity(self, number):
        """The pod's uid, and how often its container has restarted."""
        pod = self.pod(number)
        return pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]

    def wait_ready(self, count):
        """Waits until exactly the first `count` pods are ready, with the current template."""

        def are_ready():
            expected = {}
            for name in self.pods[:count]:
                stateful_set = self.namespace.get("statefulsets", name.rsplit("-", 1)[0])
                status = stateful_set["status"]
                assert status["observedGeneration"] == stateful_set["metadata"]["generation"]
                expected[name] = status["updateRevision"]
            ready = {
                name_of(pod): pod["metadata"]["labels"]["controller-revision-hash"]
                for pod in self.namespace.list("pods", "app.kubernetes.io/instance=shop")
                if has_condition(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]
            }
            assert ready == expected
            return True

        wait_for(f"{count} ready pods", are_ready, 240)

    def password(self):
        if not self.values.get("auth", {}).get("enabled", True):
            return None
        return self.namespace.secret("shop-redis")["redis-password"]

    def client(self, host, **options):
        defaults = {"password": self.password(), "socket_timeout": 5, "decode_responses": True}
        return redis.Redis(host, retry=Retry(NoBackoff(), 0), **defaults | options)

    def command(self, *words):
        """Runs a command once, as soon as the Service leads to a server."""
        host = self.namespace.get("services", self.service)["spec"]["clusterIP"]
        with self.client(host) as client:
            wait_for("the Service", client.ping, 60, (redis.ConnectionError, redis.TimeoutError))
            return client.execute_command(*words)

    def writer(self, machine=None):
        """A client that knows only the Service's name and the password."""
        uri = f"redis://:{self.password()}@{self.service}:6379"
        self.namespace.put_secret("shop-connection", {"uri": uri})
        return Writer(self, machine, "uri").resume()

    def lose_volumes(self, *numbers):
        """Deletes the claims and their pods, which the StatefulSet then creates again."""
        for number in numbers:
            self.namespace.delete("persistentvolumeclaims", f"redis-data-{self.pods[number]}")
        for number in numbers:
            self.namespace.delete("pods", self.pods[number], gracePeriodSeconds=1)
