"""Imports what Redis's modules write: empty auxiliary records, and JSON documents in CBOR."""

import json
import string
import struct
import subprocess
from pathlib import Path

import pytest
import redis
from test_import_live import Import, import_once

from harness import pontoon, wait_for

NAME_CHARACTERS = string.ascii_uppercase + string.ascii_lowercase + string.digits + "-_"
# The tag of each typed array, its format for `struct`, and its elements.
TYPED_ARRAYS = [
    (64, "B", [0, 255]),
    (69, "H", [1, 65535]),
    (70, "I", [2**32 - 1]),
    (71, "Q", [2**64 - 1]),
    (72, "b", [-128, 127]),
    (77, "h", [-32768]),
    (78, "i", [-(2**31)]),
    (79, "q", [-(2**63), 7]),
    (84, "e", [0.5, -2.0]),
    (85, "f", [1.25] * 1000),
    (86, "d", [0.1, 1e300]),
]


def length(number):
    return b"\x81" + number.to_bytes(8, "big")


def module_record(name, version, fields, prefix=b""):
    type_id = 0
    for character in name:
        type_id = type_id << 6 | NAME_CHARACTERS.index(character)

    def field(value):
        if isinstance(value, bytes):
            return b"\x05" + length(len(value)) + value
        if isinstance(value, float):
            return b"\x04" + struct.pack("<d", value)
        return b"\x02" + length(value)

    return length(type_id << 10 | version) + prefix + b"".join(map(field, fields)) + b"\0"


def payload(cbor):
    """What Redis 8.8 returns for DUMP of a document."""
    body, crc = b"\x07" + module_record("ReJSON-RL", 4, [cbor]) + b"\x0b\0", 0
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x95AC9329AC4BC9B5 if crc & 1 else 0)
    return body + crc.to_bytes(8, "little")


def head(major, argument):
    return bytes([major << 5 | 26]) + argument.to_bytes(4, "big")


def document():
    """Returns CBOR with every kind of value, and the same document as Python values."""
    cbor = b"\xa3\x65plain\x86\xf6\xf5\x38\x63\xf9\x3c\x00\x62\xc3\xa9\xa0"
    cbor += b"\x64bf16" + head(6, 0x10000) + b"\x42\xc0\x3f"
    cbor += b"\x65typed" + head(4, len(TYPED_ARRAYS))
    for tag, code, elements in TYPED_ARRAYS:
        packed = struct.pack(f"<{len(elements)}{code}", *elements)
        cbor += head(6, tag) + head(2, len(packed)) + packed

    typed = [elements for _, _, elements in TYPED_ARRAYS]
    return cbor, {"plain": [None, True, -100, 1.0, "é", {}], "bf16": [1.5], "typed": typed}


def assert_document(service, key):
    client = service.client()
    client.response_callbacks.clear()
    # Unlike ==, `repr` tells 1 from 1.0, and shows the order of members.
    assert repr(json.loads(client.execute_command("JSON.GET", key))) == repr(document()[1])


@pytest.fixture
def module(tmp_path):
    file, code = tmp_path / "module.so", Path(__file__).with_name("stand_in_modules.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", file, code], check=True)
    return file


@pytest.fixture
def source(new_peer, module):
    """A Redis 8.8 that has a document, and writes empty auxiliary records."""
    peer = new_peer("redis-8.8", "--loadmodule", module)
    peer.client().restore("first", 0, payload(document()[0]))
    return peer


def test_only_auxiliary_records_with_data_are_reported(new_cluster, tmp_path):
    service, file = new_cluster(), tmp_path / "dump.rdb"
    empty = [b"a\0", 0, b"b\0", 0]
    for name, fields, code, remark in [
        ("scdtype00", [], 0, None),
        ("scdtype00", [0], 0, None),
        ("scdtype00", [2, *empty], 0, None),
        ("ft_index0", [0], 0, None),
        ("graphdata", [0], 0, None),
        ("GearsType", [0], 0, None),
        ("scdtype00", [3, *empty, b"c\0", 1, b"word\0", 1.0], 0, "FT.DICTADD"),
        ("ft_index0", [1, b"index\0"], 3, "search indexes"),
        ("GearsType", [1, b"library"], 3, "GearsType"),
        ("unknown00", [0], 3, "unknown00"),
    ]:
        record = b"\xf7" + module_record(name, 1, fields, prefix=b"\x02\x02")
        file.write_bytes(b"REDIS0011" + record + b"\0\x01k\x01v\xff" + bytes(8))
        flags = ["--flush", "--dir", service.dir, "--output", "json"]
        done = pontoon("import", file, *flags, check=False)

        report = json.loads(done.stdout)
        remarks = report["problems"] + report["notes"]
        assert (done.returncode, report["keys"]) == (code, {"0": 1}), (name, fields, remarks)
        assert [remark in text for text in remarks] == ([True] if remark else []), remarks


def test_a_document_in_cbor_is_restored(new_cluster):
    service = new_cluster()
    client = service.client()
    client.restore("key", 0, payload(document()[0]))
    assert_document(service, "key")

    for cbor in (document()[0][:-1], b"\x81" * 10_000 + b"\x01", b"\x9b" + b"\xff" * 8):
        with pytest.raises(redis.ResponseError):
            client.restore("invalid", 0, payload(cbor))
    assert client.dbsize() == 1


def test_a_file_is_imported(new_cluster, source):
    service = new_cluster()
    source.client().save()
    pontoon("import", source.dir / "dump.rdb", "--dir", service.dir)
    assert_document(service, "first")


@pytest.mark.parametrize("method", ["psync", "scan"])
def test_a_live_import_cuts_over(new_cluster, source, method):
    service = new_cluster()
    running = Import(source.uri, service, "--method", method)
    try:
        running.wait_for_line("SIGUSR1")
        wait_for("the first copy", lambda: service.client().exists("first"), 20)
        source.client().restore("second", 0, payload(document()[0]))
        assert running.cut_over()["clean"]
    finally:
        running.kill()

    assert_document(service, "first")
    assert_document(service, "second")


def test_replicaof_applies_everything(new_cluster, source):
    service = new_cluster()
    service.command("REPLICAOF", "127.0.0.1", source.port)
    wait_for("the link", lambda: service.client().info()["master_link_status"] == "up")
    source.client().restore("second", 0, payload(document()[0]))
    source.client().set("last", 1)
    wait_for("the last change", lambda: service.client().exists("last"))

    assert service.client().info("pontoon")["source_unapplied_changes"] == 0
    service.command("REPLICAOF", "NO", "ONE")
    assert_document(service, "first")
    assert_document(service, "second")


@pytest.mark.long
def test_aliases_are_copied_and_synonyms_are_reported(new_console, new_peer, module):
    scripts = {
        "FT._LIST": "return {'books'}",
        "FT.INFO": """return {'index_name', 'books', 'index_definition', {'key_type', 'HASH'},
            'attributes', {{'identifier', 'title', 'attribute', 'title', 'type', 'TEXT'}}}""",
        "FT.SYNDUMP": "return {}",
        "FT.ALIASLIST": "return {err = 'ERR unknown command'}",
    }
    console, peer = new_console(), new_peer("redis-8.8", "--loadmodule", module, *scripts)
    peer.client().mset(scripts)
    service_id = console.create("hobbyist")
    service, path = console.service(service_id), f"/services/{service_id}/import"

    def results():
        return [e["text"] for e in console.events(service_id) if "were imported" in e["text"]]

    peer.client().set("FT.ALIASLIST", "return {'library'}")
    peer.client().set("FT.SYNDUMP", "return {'novel', {'group'}, 'story', {'group'}}")
    for flags in ["--dry-run"], []:
        [problem] = import_once(peer.uri, service, *flags, code=3)["problems"]
        assert "the synonyms of the index books" in problem
    assert service.client().execute_command("FT.SEARCH", "library", "*") is not None

    peer.client().mset(scripts)
    console.api("POST", path, {"source": peer.uri, "replace": True})
    wait_for("the copy", lambda: "following" in console.api("GET", path)[1]["said"])
    console.api("POST", path + "/cut-over")
    [text] = wait_for("the result", results)
    assert "the data is complete" in text and "cannot list the aliases" in text
