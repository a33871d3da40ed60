"""During a rolling upgrade from release 0.2.0, the JSON, search and Bloom filter commands are
refused. They work once the last node is upgraded.
"""

import pytest
import redis

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from test_rolling import NEWEST_VERSION, REFUSAL, old_service, restart_with, use_program

WRITES = {
    "JSON.SET doc $ [1]": b"OK",
    "BF.ADD seen item": 1,
    "FT.CREATE users PREFIX 1 user: SCHEMA city TAG": b"OK",
}
READS = {
    "JSON.GET doc": b"[1]",
    "BF.EXISTS seen item": 1,
    "FT.SEARCH users @city:{oslo} NOCONTENT": [1, b"user:1"],
}


def refusal(client, line):
    with pytest.raises(redis.ResponseError) as raised:
        client.execute_command(*line.split())
    return str(raised.value)


def check_refusals(service, text):
    """Checks every node, because old and new standbys forward to the primary."""
    for node in service.status()["nodes"]:
        client = service.client(node)
        for line in WRITES | READS:
            assert text in refusal(client, line), (node["id"], line)
        assert client.keys() == [b"user:1"]


def check_replies(service, expected):
    client = service.client()
    assert {line: client.execute_command(*line.split()) for line in expected} == expected


@pytest.mark.alone
@needs_release("0.2.0")
@pytest.mark.old_release
@pytest.mark.long
def test_the_new_commands_work_once_the_last_node_is_upgraded(tmp_path):
    with old_service(release_binary("0.2.0"), tmp_path / "cluster", "premium") as service:
        service.client().hset("user:1", "city", "Oslo")
        first, second = service.nodes("standby")
        last = service.primary()
        use_program(service, "premium", BIN)

        restart_with(service, first["id"], BIN)
        service.switch_over(last)
        check_refusals(service, "unknown command")
        service.switch_over(first)
        check_refusals(service, REFUSAL)

        service.switch_over(restart_with(service, second["id"], BIN))
        advice = f"{REFUSAL}: upgrade node {last['id']}, and"
        wait_for("the old node's ID", lambda: advice in refusal(service.client(), "JSON.GET doc"))
        check_refusals(service, advice)

        restart_with(service, last["id"], BIN)
        wait_for("the new version", lambda: service.admin("status")["vocabulary"] == NEWEST_VERSION)
        check_replies(service, WRITES)
        for node in second, first, last:
            service.switch_over(node)
            check_replies(service, READS)
        wait_for("equal digests", lambda: service.admin("digest"))
