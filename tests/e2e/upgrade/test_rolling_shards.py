"""A service of release 0.3.0 is upgraded under load and given shards, and can still be restored to
a time before that. The shards of release 0.4.0 are upgraded under load.
"""

import itertools
import subprocess
from datetime import UTC, datetime, timedelta

import pytest

from harness import BIN, pontoon, wait_for
from inputs import needs_release, release_binary
from ports import free_port
from shards import KEYS, Sharded
from test_rolling import Writer, old_service, restart_with, use_program


@pytest.mark.alone
@needs_release("0.3.0")
@pytest.mark.old_release
@pytest.mark.long
def test_an_upgraded_service_is_converted(tmp_path, backup, launch):
    directory = tmp_path / "cluster"
    with old_service(release_binary("0.3.0"), directory, "premium") as service:
        backup("create", "--dir", directory)
        writer = Writer(service.client())
        writer.start()

        use_program(service, "premium", BIN)
        for node in service.status()["nodes"]:
            refused = pontoon("dev", "reshard", 3, "--dir", directory, check=False)
            assert "upgrade" in refused.stderr
            service.switch_over(restart_with(service, node["id"], BIN))
            writer.wait_for_writes()
        writer.stop()
        archive = ["--service", service.status()["cluster_id"]]

    # The supervisor of the old release knows no shards.
    service = launch(Sharded, "premium", 1, directory=directory)
    before, count = datetime.now(UTC), service.client().dbsize()
    wait_for("a later time", lambda: datetime.now(UTC) > before + timedelta(seconds=1))
    service.reshard(3)
    service.client().set("later", 1)
    backup("create", "--dir", directory)
    backup("archive", "--dir", directory)

    assert all(service.own_keys()) and count >= len(writer.acknowledged)
    target = ["--to", tmp_path / "restored", "--port", free_port()]
    backup("restore", *archive, *target, "--time", before.isoformat(timespec="milliseconds"))
    restored = launch(Sharded, "hobbyist", 1, directory=tmp_path / "restored")
    assert restored.own_keys() == [count]
    for client in (service.client(), restored.client()):
        assert all(client.hget(f"key:{n}", "field") == b"%d" % n for n in writer.acknowledged)


@needs_release("0.4.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("supervisor", ["old", "new"])
def test_shards_are_upgraded_node_by_node(supervisor, tmp_path, request):
    old = release_binary("0.4.0")
    service = Sharded(tmp_path / "service", "business", 2, ["--program", old])
    request.addfinalizer(service.stop)
    if supervisor == "old":
        service.process = subprocess.Popen([old, "dev", *map(str, service.args)])
        service.wait_healthy()
    else:
        service.start()

    writer = Writer(service.client())
    writer.start()
    request.addfinalizer(writer.stop)
    writer.wait_for_writes(20)

    def assert_shards_cooperate(number):
        for shard, other in itertools.permutations(service.shards):
            number += 100
            shard.command("CONFIG", "SET", "lfu-log-factor", number)
            assert str(number) in other.command("CONFIG", "GET", "lfu-log-factor")
            # MSET and MGET are transactions, which release 0.4.0 does not have.
            for key in KEYS:
                shard.client().set(key, number)
                assert other.client().get(key) == b"%d" % number
        writer.wait_for_writes(20)

    # The controller of each release asks a shard of the other.
    check = ["dev", "reshard", "1", "--dir", service.dir, "--check"]
    use_program(service, "business", BIN)
    for shard in service.shards:
        for program in (old, BIN):
            subprocess.run([program, *check], check=True, timeout=120)

        for node in [*shard.nodes("witness"), shard.standby(), shard.primary()]:
            assert len(service.admin_keys()) == 2
            restarted = restart_with(shard, node["id"], BIN)
            if node["role"] == "standby":
                shard.switch_over(restarted)
                shard.wait_healthy()
            assert_shards_cooperate(node["id"])

    if supervisor == "old":
        # A new supervisor adopts the running nodes.
        service.process.kill()
        service.process.wait()
        service.args[service.args.index("--program") + 1] = BIN
        service.start()
    wait_for("the admin keys to be withdrawn", lambda: not service.admin_keys())
    assert_shards_cooperate(0)
    for shard, other in itertools.permutations(service.shards):
        wait_for("a transaction", lambda s=shard: s.client().mset(dict.fromkeys(KEYS, s.port())))
        assert other.client().mget(KEYS) == [b"%d" % shard.port()] * 3

    writer.stop()
    reads = service.client().pipeline(transaction=False)
    for number in writer.acknowledged:
        reads.hget(f"key:{number}", "field")
    assert reads.execute() == [b"%d" % number for number in writer.acknowledged]
