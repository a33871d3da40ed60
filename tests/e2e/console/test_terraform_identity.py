"""Each resource gets a service of its own, although runs overlap, are killed or lose replies."""

import hashlib
import json
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_for
from lossy_proxy import LossyProxy
from opentofu import Workspace, client_of, service_ids, tofu_binary

pytestmark = [pytest.mark.downloads(install=tofu_binary), pytest.mark.separate]

CREATE = "POST /api/v1/services"
CACHE = 'resource "pontoon_service" "cache" {\n name = "cache"\n plan = "hobbyist"\n}\n'


@pytest.fixture
def console(new_console):
    return new_console()


@pytest.fixture
def tofu(console, tmp_path):
    tofu = Workspace(tmp_path / "tofu", console)
    tofu.write(CACHE)
    return tofu


def kill_apply(tofu, condition):
    with tofu.start("apply", "-auto-approve", start_new_session=True) as process:
        try:
            wait_for("the moment to kill the run", condition)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("repetition", "count"),
    [
        ("", 1),
        pytest.param("count = 2", 2, marks=pytest.mark.long),
        pytest.param('for_each = toset(["a", "b"])', 2, marks=pytest.mark.long),
    ],
    ids=["single", "count", "for_each"],
)
def test_two_states_create_equal_services_at_once(console, tofu, launch, repetition, count):
    all_sent = threading.Barrier(2 * count, timeout=100)
    proxy = launch(LossyProxy, console, lambda request: request != CREATE or all_sent.wait() >= 0)
    tofu.env |= proxy.env
    tofu.write(CACHE.replace("}", repetition + "\n}"))

    # The provider sees no difference between these runs, not even in the directory.
    with ThreadPoolExecutor() as pool:
        list(pool.map(tofu.apply, ["-state=terraform.tfstate", "-state=staging.tfstate"]))
    assert len(service_ids(console)) == 2 * count

    tofu.apply("-destroy", "-state=staging.tfstate")
    assert len(service_ids(console)) == count
    assert client_of(tofu.resources()["pontoon_service.cache"]).ping()


def test_the_console_ignores_the_keys_of_the_earlier_provider(console):
    request = {"name": "cache", "plan": "hobbyist"}
    digest = hashlib.sha256(json.dumps(request).encode()).hexdigest()
    for key, count in (f"terraform-{digest}-1", 2), ("terraform-cache-1", 1):
        headers = {"Idempotency-Key": key}
        ids = {console.api("POST", "/services", request, headers)[1]["id"] for _ in range(2)}
        assert len(ids) == count


def test_a_creation_is_repeated_after_a_lost_reply(console, tofu, launch):
    fates = [False, True]
    tofu.env |= launch(LossyProxy, console, lambda request: request != CREATE or fates.pop(0)).env

    assert "Resumed" not in tofu.apply()
    assert fates == []
    assert service_ids(console) == [tofu.resources()["pontoon_service.cache"]["id"]]


def test_a_killed_creation_is_resumed_unless_its_service_has_changed(console, tofu, launch):
    proxy = launch(LossyProxy, console, lambda request: request != CREATE)
    tofu.env |= proxy.env
    kill_apply(tofu, lambda: service_ids(console))
    (taken,) = service_ids(console)
    console.api("PATCH", f"/services/{taken}", {"name": "somebody else's"})

    proxy.delivers = lambda _: len(service_ids(console)) == 1
    kill_apply(tofu, lambda: len(service_ids(console)) == 2)

    proxy.delivers = lambda _: True
    assert "Resumed an earlier creation" in tofu.apply()
    cache = tofu.resources()["pontoon_service.cache"]
    assert service_ids(console) == [taken, cache["id"]]
    assert client_of(cache).ping()


@pytest.mark.long
def test_no_other_workspace_resumes_a_killed_creation(console, tofu, launch, tmp_path):
    proxy = launch(LossyProxy, console, lambda request: request != CREATE)
    tofu.env |= proxy.env
    kill_apply(tofu, lambda: service_ids(console))
    proxy.delivers = lambda _: True

    shutil.copytree(tofu.dir, tmp_path / "copy", symlinks=True)
    tofu.run(f"-chdir={tmp_path / 'copy'}", "apply", "-auto-approve")
    tofu.run("workspace", "new", "staging")
    tofu.apply()
    assert len(service_ids(console)) == 3

    tofu.run("workspace", "select", "default")
    output = tofu.apply()
    assert "Resumed an earlier creation" in output and "also named" not in output
    assert len(service_ids(console)) == 3


def test_a_service_that_a_killed_run_may_have_saved_is_only_pointed_out(console, tofu, launch):
    alert = """
    resource "pontoon_alert" "memory" {
      service_id = pontoon_service.cache.id
      metric     = "memory"
      threshold  = 80
    }
    """
    reached_alert = threading.Event()

    def delivers(request):
        if request.endswith("/alerts"):
            reached_alert.set()
        return not request.endswith("/alerts")

    tofu.env |= launch(LossyProxy, console, delivers).env
    tofu.write(CACHE + alert)
    kill_apply(tofu, reached_alert.is_set)
    (first,) = service_ids(console)

    tofu.write(CACHE)
    output = tofu.apply("-state=staging.tfstate")
    assert len(service_ids(console)) == 2
    assert f'The service {first} is also named "cache"' in output
