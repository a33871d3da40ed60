"""During a rolling upgrade from release 0.3.0, existing indexes answer on every node, and the new
options of FT.CREATE are refused until the last node is upgraded.
"""

import pytest

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from test_rolling import NEWEST_VERSION, REFUSAL, old_service, restart_with, use_program
from test_rolling_documents import refusal

DOCUMENTS = 5000
NEW_OPTIONS = ["NOFREQS", "NOFIELDS", "TEMPORARY 3600", "LANGUAGE chinese"]


def create(number, option):
    return f"FT.CREATE new{number} PREFIX 1 boat: {option} SCHEMA note TEXT"


def write_and_check(service, round_number):
    """Changes one document, and groups all of them through every node."""
    service.client().hset("boat:0", "note", f"round{round_number}")
    for node in service.status()["nodes"]:
        client = service.client(node)
        group = "FT.AGGREGATE boats * GROUPBY 1 @note REDUCE COUNT 0 AS n"
        rows = client.execute_command(*group.split())[1:]
        counts = {row[1].decode(): int(row[3]) for row in rows}
        assert counts == {"moored": DOCUMENTS - 1, f"round{round_number}": 1}


def check_refusals(service, text):
    for node in service.status()["nodes"]:
        for number, option in enumerate(NEW_OPTIONS):
            assert text in refusal(service.client(node), create(number, option))


@pytest.mark.alone
@needs_release("0.3.0")
@pytest.mark.old_release
@pytest.mark.long
def test_indexes_answer_throughout_and_new_options_wait(tmp_path):
    with old_service(release_binary("0.3.0"), tmp_path / "cluster", "premium") as service:
        wait_for("cluster version 3", lambda: service.admin("status")["vocabulary"] == 3)
        pipeline = service.client().pipeline(transaction=False)
        pipeline.execute_command(*"FT.CREATE boats PREFIX 1 boat: SCHEMA note TEXT".split())
        for number in range(DOCUMENTS):
            pipeline.hset(f"boat:{number}", "note", "moored")
        pipeline.execute()

        first, second = service.nodes("standby")
        last = service.primary()
        use_program(service, "premium", BIN)
        restart_with(service, first["id"], BIN)
        service.switch_over(last)
        write_and_check(service, 1)
        check_refusals(service, "is not supported")

        for round_number, node in (2, first), (3, restart_with(service, second["id"], BIN)):
            service.switch_over(node)
            write_and_check(service, round_number)
            check_refusals(service, REFUSAL)

        restart_with(service, last["id"], BIN)
        wait_for("the new version", lambda: service.admin("status")["vocabulary"] == NEWEST_VERSION)
        for number, option in enumerate(NEW_OPTIONS):
            assert service.client().execute_command(*create(number, option).split()) == b"OK"

        service.switch_over(last)
        write_and_check(service, 4)
        assert service.client().ft("new2").search("round4").total == 1
        wait_for("equal digests", lambda: service.admin("digest"))
