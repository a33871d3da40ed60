"""A test's namespace, and the `Cache` resources in it."""

import base64
import contextlib
import json
import os
import signal
import uuid

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from suspension import suspend

from .api import TRANSIENT, Api, has_condition, name_of, wait_for
from .writer import LABEL, Writer

CLIENT_PORT = 6379
LOG_LINES = 40
# The dump of a namespace with fifty caches would hide the failure.
DUMPED_MAX = 12
RESTRICTED = {"pod-security.kubernetes.io/enforce": "restricted"}
# Every kind of object that the operator creates for a cache.
KINDS = """pods persistentvolumeclaims secrets configmaps services endpointslices serviceaccounts
    roles rolebindings poddisruptionbudgets networkpolicies""".split()


def column(status, field):
    """One field of every node in a cache's status, sorted."""
    return sorted(node[field] for node in status["nodes"])


def cache_resource(name, spec):
    kind = {"apiVersion": "pontoon.dev/v1alpha1", "kind": "Cache"}
    return {**kind, "metadata": {"name": name}, "spec": spec}


class Namespace(Api):
    """A new namespace that enforces the restricted Pod Security profile."""

    def __init__(self, cluster, name=None):
        self.cluster, self.name = cluster, name or f"test-{uuid.uuid4().hex[:6]}"
        super().__init__(cluster.state, self.name)
        cluster.api.create("namespaces", {"metadata": {"name": self.name, "labels": RESTRICTED}})
        wait_for("the default service account", lambda: self.get("serviceaccounts", "default"))

    def remove(self):
        """Deletes the caches first, so that the operator does not try to repair them meanwhile."""
        self.if_found("DELETE", self.path("caches"))
        self.request("DELETE", self.path("pods", gracePeriodSeconds=0))
        self.cluster.api.delete("namespaces", self.name)

    def kubectl(self, *args, **options):
        return self.cluster.kubectl("--namespace", self.name, *args, **options)

    def secret(self, name):
        data = self.request("GET", self.path("secrets", name)).get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def put_secret(self, name, values):
        if self.get("secrets", name):
            self.patch("secrets", name, {"stringData": values})
        else:
            self.create("secrets", {"metadata": {"name": name}, "stringData": values})

    def backup_store(self):
        """A value for spec.backup, with a new bucket."""
        url, credentials = self.cluster.bucket()
        self.put_secret("store", credentials)
        return {"store": url, "credentialsSecret": "store"}

    def new_cache(self, name, plan, **spec):
        self.create("caches", cache_resource(name, {"plan": plan, "memory": "256Mi", **spec}))
        return self.cache(name)

    def cache(self, name):
        return Cache(self, name)

    def objects(self):
        """The kinds and names of everything here, except what Kubernetes and the tests create."""
        found = {
            (kind, name_of(item)) for kind in KINDS for item in self.list(kind) if is_ours(item)
        }
        for volume in self.cluster.api.list("persistentvolumes"):
            if volume["spec"]["claimRef"]["namespace"] == self.name:
                found.add(("persistentvolumes", volume["spec"]["claimRef"]["name"]))
        return found

    def assert_nothing_left_over(self):
        """Waits until the namespace has exactly the objects that its caches need now."""

        def is_tidy():
            caches = [self.cache(name_of(cache)) for cache in self.list("caches")]
            expected = {item for cache in caches for item in cache.expected_objects()}
            found = {item for item in self.objects() if not is_backup_record(*item)}
            assert found == expected, f"extra: {found - expected}; missing: {expected - found}"
            return True

        wait_for("leftovers to be deleted", is_tidy, 120)

    def dump(self):
        """What is needed to understand a failure."""
        listing = self.kubectl("get", "caches,pods,pvc,endpointslices", "-o", "wide", check=False)
        lines = [listing.stdout + listing.stderr]
        with contextlib.suppress(*TRANSIENT):
            events = sorted(self.list("events"), key=event_time)[-LOG_LINES:]
            for event in events:
                subject = f"{event['involvedObject']['name']} {event['reason']}"
                lines.append(f"{event_time(event)} {subject}: {event.get('message')}")
            for cache in self.list("caches")[:DUMPED_MAX]:
                lines += [f"--- cache {name_of(cache)}", json.dumps(cache.get("status"))]
        return "\n".join([*lines, pod_logs(self)])


def is_ours(item):
    labels = item["metadata"].get("labels", {})
    is_derived = labels.get("endpointslice.kubernetes.io/managed-by", "").endswith(".k8s.io")
    is_given = name_of(item) in ("default", "kube-root-ca.crt", "store") or LABEL in labels
    return not (is_derived or is_given)


def is_backup_record(kind, name):
    return kind == "secrets" and "-backups-" in name


def event_time(event):
    return event.get("eventTime") or event.get("lastTimestamp") or ""


def pod_logs(api, lines_max=LOG_LINES):
    """The ends of the logs of a namespace's pods, also from before a restart."""
    lines = []
    with contextlib.suppress(*TRANSIENT):
        for name in map(name_of, api.list("pods")[:DUMPED_MAX]):
            for previous in ("true", "false"):
                with contextlib.suppress(*TRANSIENT):
                    if log := api.log(name, previous=previous, tailLines=lines_max):
                        lines += [f"--- log of {name} (previous: {previous})", log]
    return "\n".join(lines)


class Cache:
    """One `Cache` resource. Nothing is cached: each method asks the API server."""

    def __init__(self, namespace, name):
        self.namespace, self.name = namespace, name

    def resource(self):
        return self.namespace.request("GET", self.namespace.path("caches", self.name))

    def status(self):
        return self.resource().get("status", {})

    def condition(self, kind):
        return {c["type"]: c for c in self.status()["conditions"]}[kind]

    def command(self, *words):
        """Runs a command that may be repeated, once the Service leads to a primary."""

        def attempt():
            with self.client() as client:
                return [client.execute_command(*words)]

        return wait_for(words[0], attempt, transient=(*TRANSIENT, redis.RedisError))[0]

    def restore(self, **request):
        """Restores in place, and waits until the new cluster is complete."""
        replaced = self.status()["clusterId"]
        unset = dict.fromkeys(("node", "time", "index", "fullBackup", "timeline"))
        self.change(restoreInPlace={**unset, "clusterId": replaced, **request})
        return self.wait_ready(lambda status: status["clusterId"] != replaced)

    def change(self, **spec):
        self.namespace.patch("caches", self.name, {"spec": spec})

    def request(self, action):
        """Sets the annotation pontoon.dev/ACTION to a new value, and returns that value."""
        value = uuid.uuid4().hex[:8]
        annotations = {f"pontoon.dev/{action}": value}
        self.namespace.patch("caches", self.name, {"metadata": {"annotations": annotations}})
        return value

    def back_up(self, action="archive"):
        """Archives the log up to now, or takes a full backup, and returns status.backup."""
        value = self.request(action)

        def outcome():
            backup = self.status()["backup"]
            return backup[f"{action}Request"]["value"] == value and backup

        backup = wait_for(f"the {action} request", outcome)
        assert not backup[f"{action}Request"].get("error")
        return backup

    def wait_backed_up(self):
        """Waits for the first full backup."""
        return wait_for("a full backup", lambda: self.status()["backup"]["recoveryWindow"])

    def wait_ready(self, condition=lambda status: True, seconds=300):
        """Waits until the cache matches its spec and the status meets `condition`."""

        def settled():
            cache = self.resource()
            status = cache["status"]
            states = [has_condition(cache, c) for c in ("Ready", "Progressing", "Degraded")]
            is_current = status["observedGeneration"] == cache["metadata"]["generation"]
            summary = f"{status.get('phase')} {status.get('readyNodes')}: {status.get('message')}"
            assert is_current and states == [True, False, False], summary
            assert condition(status), f"{summary}, with the nodes {status.get('nodes')}"
            return status

        return wait_for(f"cache {self.name} to be ready", settled, seconds)

    def expected_objects(self):
        name, nodes = self.name, [node["pod"] for node in self.status()["nodes"]]
        secrets = [f"{name}-{suffix}" for suffix in ("connection", "admin", "keys", "server")]
        names = {
            **dict.fromkeys(KINDS, [f"{name}-nodes"]),
            **dict.fromkeys(("pods", "persistentvolumeclaims", "persistentvolumes"), nodes),
            "secrets": secrets + nodes,
            "configmaps": [f"{name}-state"],
            "services": [name, f"{name}-replica", f"{name}-any", f"{name}-nodes"],
            "endpointslices": [name, f"{name}-replica"],
        }
        return {(kind, name) for kind in names for name in names[kind]}

    def pods(self):
        """The pods of the nodes, by name."""
        pods = self.namespace.list("pods", f"pontoon.dev/cache={self.name}")
        return {name_of(pod): pod for pod in pods}

    def slice(self, suffix=""):
        """The EndpointSlice of the primary, or with "-replica" that of the standbys."""
        return self.namespace.get("endpointslices", self.name + suffix)

    def endpoints(self, suffix=""):
        """The names of the pods that a Service sends clients to."""
        endpoints = self.slice(suffix).get("endpoints") or []
        ready = [e for e in endpoints if e.get("conditions", {}).get("ready", True)]
        addresses = {address for endpoint in ready for address in endpoint["addresses"]}
        return {
            name for name, pod in self.pods().items() if pod["status"].get("podIP") in addresses
        }

    def primary(self):
        """The name of the primary's pod, which is known without the operator."""
        (name,) = wait_for("the Service to have an endpoint", self.endpoints)
        return name

    def wait_routed(self):
        """Waits until every machine sends the Service's connections to the primary."""

        def is_routed():
            address = self.pods()[self.primary()]["status"]["podIP"]
            port = self.slice()["ports"][0]["port"]
            rule = f"{self.namespace.name}/{self.name}:redis -> {address}:{port}"
            cluster = self.namespace.cluster
            return all(rule in cluster.routes(machine) for machine in cluster.machines)

        wait_for("kube-proxy on all machines", is_routed)

    def wipe(self, name):
        """Empties the volume of a pod and kills its process, as a failed disk would."""
        cluster = self.namespace.cluster
        volume = self.namespace.get("persistentvolumeclaims", name)["spec"]["volumeName"]
        pid = cluster.pid_of(self.pods()[name])
        suspend(pid)
        cluster.run("find", cluster.state.volumes / volume, "-mindepth", 1, "-delete")
        os.kill(pid, signal.SIGKILL)

    def machine_of(self, pod):
        return self.pods()[pod]["spec"]["nodeName"]

    def wait_pods_ready(self):
        """Waits until every node has caught up, which is also known without the operator."""
        wait_for("all nodes", lambda: all(has_condition(p, "Ready") for p in self.pods().values()))

    def events(self, reason):
        """The messages of the events about this cache, oldest first."""
        selector = f"involvedObject.kind=Cache,involvedObject.name={self.name},reason={reason}"
        events = self.namespace.request(
            "GET", self.namespace.path("events", fieldSelector=selector)
        )
        return [event["message"] for event in sorted(events["items"], key=event_time)]

    def wait_event(self, reason, seconds=180):
        return wait_for(f"an event {reason}", lambda: self.events(reason), seconds)[-1]

    def connection(self):
        return self.namespace.secret(f"{self.name}-connection")

    def client(self, suffix="", address=None, **options):
        """A redis-py client in the test's process. It uses an IP address, which is not verified."""
        service = address or self.namespace.get("services", self.name + suffix)["spec"]["clusterIP"]
        connection = self.connection()
        defaults = {
            "password": connection["password"],
            "ssl_ca_data": connection["ca.crt"],
            "ssl_check_hostname": False,
            "socket_timeout": 30,
            "socket_connect_timeout": 2,
            "decode_responses": True,
            "retry": Retry(NoBackoff(), 0),
        }
        return redis.Redis(service, CLIENT_PORT, ssl=True, **{**defaults, **options})

    def reader(self, machine=None, uri="uri"):
        """A client pod that does not write until it is resumed."""
        return Writer(self, machine, uri)

    def writer(self, machine=None, uri="uri"):
        """A client pod that has started to write."""
        return self.reader(machine, uri).resume()
