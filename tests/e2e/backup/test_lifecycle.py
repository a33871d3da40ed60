"""The scenario of support/lifecycle.py under `pontoon dev` and the console."""

import pytest

import lifecycle
from busy_host import without_stalls
from harness import pontoon
from shards import Sharded, free_ports_in_a_row

pytestmark = [pytest.mark.long_lease, pytest.mark.separate]


class Local:
    def client(self):
        return self.service.client(decode_responses=True)

    def command(self, *words):
        return self.client().execute_command(*words)

    def count(self):
        return 1 + len(list(self.service.dir.glob("shard-*/cluster.json")))


class Dev(Local):
    def __init__(self, launch, backup):
        self.launch = launch
        self.backup = backup
        self.service = launch(Sharded, "startup", 1)
        self.timeline = self.service.status()["cluster_id"]
        backup("create", "--dir", self.service.dir)

    def grow(self, count):
        self.service.reshard(count, "--force")

    def restore(self, time, count):
        service = self.service
        if service.status()["cluster_id"] == self.timeline:
            self.backup("archive", "--dir", service.dir)
        service.stop()
        flags = ["--service", self.timeline, "--in-place", service.dir, "--time", time]
        warnings = self.backup("restore", *flags).stderr

        service.set_count(self.count())
        service.start()
        if f"finish with `pontoon cluster reshard {count} --dir {service.dir}`" in warnings:
            self.grow(count)

    def delete_and_undelete(self):
        timeline = self.service.status()["cluster_id"]
        pontoon("dev", "delete", "--dir", self.service.dir, "--yes")
        to = self.service.dir.with_name("undeleted")
        self.backup("restore", "--service", timeline, "--to", to, "--port", free_ports_in_a_row(2))
        self.service = self.launch(Sharded, "hobbyist", 2, directory=to)


class Managed(Local):
    def __init__(self, console):
        self.console = console
        self.use(console.create("startup", "wide"))
        self.run("backup")

    def use(self, service_id):
        self.id = service_id
        self.console.wait_running(service_id)
        self.service = self.console.service(service_id)

    def run(self, verb, *args):
        pontoon("service", verb, self.id, *args, "--dir", self.console.dir, timeout=180)

    def count(self):
        (listed,) = self.console.api("GET", "/services")[1]
        assert max(len(listed["shards"]), 1) == super().count()
        return super().count()

    def grow(self, count):
        self.run("reshard", count, "--observe", 0, "--force", "--wait")

    def restore(self, time, _count):
        self.run("restore", "--time", time, "--yes", "--wait")
        self.console.wait_running(self.id)

    def delete_and_undelete(self):
        events = without_stalls(self.console.events(self.id))
        assert [e["text"] for e in events if e["kind"] == "problem"] == []
        self.run("delete", "--yes", "--wait")
        self.run("undelete", "--wait")
        (listed,) = self.console.api("GET", "/services")[1]
        self.use(listed["service"]["id"])


def test_a_dev_cluster_is_grown_restored_and_undeleted(launch, backup):
    lifecycle.run(Dev(launch, backup))


@pytest.mark.console
def test_a_service_is_grown_restored_and_undeleted(new_console):
    lifecycle.run(Managed(new_console()))
