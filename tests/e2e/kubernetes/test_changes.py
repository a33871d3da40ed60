"""Drains, upgrades and changes of the spec lose nothing and barely interrupt writes."""

import contextlib
import socket
import ssl
import time

import pytest
import redis

from kube.api import TRANSIENT, ApiError, wait_for
from kube.caches import CLIENT_PORT, column
from kube.certificates import Authority
from kube.cluster import TAGS
from kube.writer import LABEL

from .forms import GAP_MAX, both_forms, timed


def under_load(namespace, *plans, **spec):
    """A ready cache of each plan, which is also its name, with its writer."""
    caches = [namespace.new_cache(plan, plan, **spec) for plan in plans]
    readers = [cache.reader() for cache in caches]
    for cache in caches:
        cache.wait_ready()
        cache.wait_routed()
    return [(cache, reader.resume()) for cache, reader in zip(caches, readers, strict=True)]


def finish(writer, figure, what):
    """Checks that nothing was lost, and returns the writer's report."""
    writer.wait_for_write()
    report = writer.report()
    figure(f"{what}: {report}")
    writer.verify()
    return report


@contextlib.contextmanager
def drained(kube, machine):
    # The writers stay, because they keep the record.
    options = ["--ignore-daemonsets", "--delete-emptydir-data", f"--pod-selector=!{LABEL}"]
    try:
        kube.kubectl("drain", machine, *options, "--timeout=180s")
        yield
    finally:
        kube.api.patch("nodes", machine, {"spec": {"unschedulable": None}})


def assert_no_other_voter_can_be_evicted(cache):
    namespace, pod = cache.namespace, cache.primary()
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    with pytest.raises(ApiError, match="429.*disruption budget"):
        namespace.request("POST", namespace.path("pods", f"{pod}/eviction", dryRun="All"), eviction)


@both_forms
def test_a_drain_loses_nothing_and_never_takes_a_majority(kube, namespace, figure, full):
    loaded = under_load(namespace, *(["premium", "business", "hobbyist"] if full else ["premium"]))
    replicated, (premium, _) = loaded[:2], loaded[0]
    for machine in kube.machines if full else [premium.machine_of(premium.primary())]:
        with drained(kube, machine):
            for cache, writer in replicated:
                writer.wait_for_write()
                assert cache.machine_of(cache.primary()) != machine
                assert_no_other_voter_can_be_evicted(cache)
        for cache, _ in loaded:
            wait_for("the evicted pod", lambda c=cache: len(c.pods()) == len(c.status()["nodes"]))
            cache.wait_pods_ready()
            cache.wait_ready()
    reports = [finish(writer, figure, cache.name) for cache, writer in loaded]
    if full:
        assert max(report.longest_gap for report in reports[:2]) <= GAP_MAX


@timed
def test_a_rolling_upgrade_loses_nothing(operator, namespace, figure):
    old, new = TAGS
    loaded = under_load(namespace, "premium", "business", "hobbyist")
    (business, _), versions = loaded[1], lambda status: set(column(status, "version"))
    business.change(version=new)
    business.wait_ready(lambda status: versions(status) == {new})
    # The others name no version, so they follow the operator.
    operator.install(new)
    try:
        for cache, _ in loaded:
            cache.wait_ready(lambda status: versions(status) == {new})
            # The pod of a replaced node may still be stopping.
            pods = [p for p in cache.pods().values() if "deletionTimestamp" not in p["metadata"]]
            images = {pod["spec"]["containers"][0]["image"] for pod in pods}
            assert {image.split(":")[1] for image in images} == {new}
        reports = [finish(writer, figure, cache.name) for cache, writer in loaded]
        namespace.assert_nothing_left_over()
    finally:
        operator.install(old)
    assert max(report.longest_gap for report in reports) <= GAP_MAX


@timed
def test_the_plan_and_the_size_change_under_load(namespace, figure):
    ((cache, writer),) = under_load(namespace, "hobbyist", disk="2Gi", cpu=1)
    uri = cache.connection()["uri"]

    def change(roles, **spec):
        started = time.time()
        cache.change(**spec)
        status = cache.wait_ready(lambda status: column(status, "role") == roles.split())
        figure(f"{spec}: {writer.report(started)}")
        return status

    change("primary standby witness", plan="business")
    change("primary standby standby", plan="premium")
    assert column(change("primary standby standby", memory="320Mi"), "memoryMib") == [320] * 3
    change("primary", plan="startup")
    change("primary", disk="3Gi", storageClassName="other")
    namespace.assert_nothing_left_over()
    (claim,) = namespace.list("persistentvolumeclaims")
    assert claim["spec"]["storageClassName"] == "other"
    assert claim["status"]["capacity"] == {"storage": "3Gi"}
    assert cache.connection()["uri"] == uri
    assert finish(writer, figure, "in all").longest_gap <= GAP_MAX


def accepts(cache, **options):
    with cache.client(**options) as client:
        try:
            return client.ping()
        except redis.AuthenticationError:
            return False


def served_certificates(cache):
    """The certificate that each data node presents, in DER."""
    context = ssl.create_default_context(cadata=cache.connection()["ca.crt"])
    host, served = cache.connection()["host"], set()
    for pod in cache.pods().values():
        with socket.create_connection((pod["status"]["podIP"], CLIENT_PORT), 10) as plain:
            with context.wrap_socket(plain, server_hostname=host) as tls:
                served.add(tls.getpeercert(binary_form=True))
    return served


@pytest.mark.long
def test_passwords_and_certificates_change_without_an_error(namespace, tmp_path, figure):
    """One test, because each change waits a minute or more for kubelet to update the files."""
    (own, own_writer), (users, users_writer) = under_load(namespace, "premium", "startup")
    pods = {pod["metadata"]["uid"] for cache in (own, users) for pod in cache.pods().values()}
    before, old_certificates = own.connection(), served_certificates(own)

    own.request("rotate-password")
    own.request("renew-certificates")
    authority = Authority(tmp_path)
    certificate, key = authority.issue("tls", "/CN=cache", f"DNS:{users.connection()['host']}")
    files = {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.certificate}
    namespace.put_secret("tls", {name: path.read_text() for name, path in files.items()})
    chosen = "chosen/by:the@user"
    namespace.put_secret("password", {"password": chosen})
    users.change(tlsSecret="tls", passwordSecret="password")

    # A password must work as soon as it is published.
    wait_for("a new password", lambda: own.connection()["password"] != before["password"])
    assert accepts(own) and accepts(own, password=before["password"])
    wait_for("the user's password", lambda: users.connection()["password"] == chosen)
    assert accepts(users)
    wait_for("renewed certificates", lambda: not served_certificates(own) & old_certificates)
    assert own.connection()["ca.crt"] == before["ca.crt"]
    expected = {ssl.PEM_cert_to_DER_cert(certificate.read_text())}
    wait_for("the user's certificate", lambda: served_certificates(users) == expected, 400)

    for cache, writer in ((own, own_writer), (users, users_writer)):
        assert not finish(writer, figure, cache.name).errors
        assert cache.events("PasswordChanged") and cache.events("CertificatesChanged")
    assert {p["metadata"]["uid"] for cache in (own, users) for p in cache.pods().values()} == pods

    replaced = own.connection()["password"]
    own.change(passwordOverlapSeconds=0)
    own.request("rotate-password")
    wait_for("the previous password to expire", lambda: not accepts(own, password=replaced))
    wait_for("the next password", lambda: accepts(own))


@pytest.mark.long
def test_settings_and_the_allow_list_apply_without_a_restart(namespace):
    ((cache, writer),) = under_load(namespace, "business", settings={"luaScripting": False})

    def policy():
        with cache.client() as client:
            return client.info("memory")["maxmemory_policy"]

    def is_refused():
        try:
            return not policy()
        except redis.ConnectionError:
            return True

    with cache.client() as client, pytest.raises(redis.ResponseError):
        client.eval("return 1", 0)
    cache.change(settings={"maxmemoryPolicy": "allkeys-lru", "luaScripting": None})
    cache.wait_ready()
    assert policy() == "allkeys-lru"
    with cache.client() as client:
        assert client.eval("return 1", 0) == 1

    cache.change(allowList=[writer.address])
    wait_for("other addresses to be refused", is_refused)
    writer.wait_for_write()
    cache.change(allowList=None, settings=None)
    transient = (*TRANSIENT, redis.ConnectionError)
    wait_for("the defaults", lambda: policy() == "noeviction", transient=transient)
    assert not writer.report().errors
    assert cache.events("SettingsApplied")


@pytest.mark.long
def test_a_stopped_cache_keeps_its_data(namespace):
    ((cache, writer),) = under_load(namespace, "business")
    before = cache.status()
    cache.change(stopped=True)
    wait_for("the stop", lambda: cache.status()["phase"] == "Stopped" and not cache.pods())
    assert len(namespace.list("persistentvolumeclaims")) == 3
    # Other pods will get the addresses.
    slices = ("", "-replica")
    wait_for("empty Services", lambda: not any(cache.slice(s).get("endpoints") for s in slices), 60)
    cache.change(stopped=False)
    after = cache.wait_ready()
    assert (after["clusterId"], column(after, "id")) == (before["clusterId"], column(before, "id"))
    writer.wait_for_write()
    writer.verify()
