"""Scripts across shards stay atomic during a rolling upgrade from release 0.5.0, also when a
coordinator is killed while the shards run different releases.
"""

import subprocess

import pytest

from bank import Bank
from harness import BIN, wait_for
from inputs import needs_release, release_binary
from shards import UNDER_LOAD, Sharded
from test_rolling import restart_with, use_program


def upgrade(shard):
    for node in [*shard.nodes("witness"), shard.standby(), shard.primary()]:
        restarted = restart_with(shard, node["id"], BIN)
        if node["role"] == "standby":
            shard.switch_over(restarted)
            shard.wait_healthy()


@needs_release("0.5.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_scripts_stay_atomic_while_the_releases_are_mixed(tmp_path, request, record_property):
    old = release_binary("0.5.0")
    service = Sharded(tmp_path / "service", "business", 2, ["--program", old, *UNDER_LOAD])
    request.addfinalizer(service.stop)
    service.process = subprocess.Popen([old, "dev", *map(str, service.args)])
    service.wait_healthy()
    use_program(service, "business", BIN)

    with Bank(service, clients=4, pause=0.02) as bank:
        bank.wait_for_commits(20)
        upgrade(service.shards[1])
        bank.wait_for_commits(20)

        service.shards[1].kill_primary()
        service.shards[1].wait_healthy()
        bank.wait_for_commits(20)

        upgrade(service.shards[0])
        count = "return #redis.call('keys', '*')"
        wait_for("the new scripts", lambda: service.shards[1].client().eval(count, 0))
        bank.wait_for_commits(20)
    record_property("figure", bank.check())
