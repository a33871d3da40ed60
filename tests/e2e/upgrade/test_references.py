"""The references for metrics, INFO and JSON output match what running processes report.

With UPDATE_EXPECT=1, these tests rewrite the pages. The meanings of INFO's fields are written on
their page, and a rewrite keeps them.
"""

import json
import re
from collections import defaultdict

import pytest

from harness import REPOSITORY, Cluster, metrics, pontoon, wait_for
from operated_groups import admin, backup_flags, fetch, wait_for_backups
from ports import free_port
from reference_pages import (
    AS_IN_REDIS,
    assert_is_checked_in,
    info_fields,
    json_fields,
    paragraph,
    quoted,
    table,
)
from regions import wait_equal
from shards import Sharded

pytestmark = pytest.mark.long_lease

# Families of INFO fields, by the name that the page gives them.
INFO_FAMILIES = {
    "cmdstat_COMMAND": r"cmdstat_.+",
    "dbN": r"db\d+",
    "errorstat_CODE": r"errorstat_.+",
    "latency_percentiles_usec_COMMAND": r"latency_percentiles_usec_.+",
    "lockstat_CAUSE": r"lockstat_.+",
    "slaveN": r"slave\d+",
}
# The meaning that a rewrite of the page gives to a new field of INFO.
UNDESCRIBED = "Not described yet."
# The fields of INFO that only appear during a fault, a copy, or with a rare setting.
UNOBSERVED_INFO = {
    "Errorstats": "errorstat_CODE",
    "Incomplete": "cluster_missing_shards",
    "Replication": """master_link_down_since_seconds master_sync_last_io_seconds_ago
        master_sync_left_bytes master_sync_perc master_sync_read_bytes master_sync_total_bytes
        min_slaves_good_slaves""",
}

# The types of the JSON fields that are null or empty in these tests, by the end of their path.
UNOBSERVED_JSON = {
    # A dry run compares nothing.
    ".compared": {},
    ".compared.differing": {"[].db": "number", "[].how": "string", "[].key": "string"},
    ".converted": {".NAME": "number"},
    ".damaged": {"[]": "string"},
    ".error": {"": "string"},
    ".left_out": {".NAME": "number"},
    ".maxdata_bytes": {"": "number"},
    ".method": {"": "string"},
    ".missing_databases": {"[]": "number"},
    ".modes": {"[]": "string"},
    ".notes": {"[]": "string"},
    ".notices": {"[]": "string"},
    ".problems": {"[]": "string"},
    ".removed": {"[]": "string"},
    ".replaced": {"": "string"},
    ".resumed_at": {"": "number"},
    ".retired": {"[]": "string"},
    ".rules.users": {"[]": "string"},
    ".shards": {"[]": "string"},
    ".shifted_ms": {"": "number"},
    ".silent": {"[].addr": "string", "[].reason": "string"},
    # A group that has just formed may not have compared its clocks yet.
    ".skews_ms": {".N": "number"},
    ".skipped.keys": {"[].db": "number", "[].key": "string", "[].why": "string"},
    ".source_state": {"": "string"},
    ".survey": {
        ".crossing.N": "number",
        ".refused.NAME": "number",
        ".requests": "number",
        ".standing.NAME": "number",
    },
    "_key_ids": {"[]": "string"},
}
# Only Pontoon's own programs read this field, so it is not promised.
INTERNAL_JSON = "supports_disk_keys"


def metric_rows(*scrapes):
    """The name, type, labels and help text of each metric."""
    text = "\n".join(scrapes)
    helps = dict(re.findall(r"^# HELP (\w+) (.*)", text, re.MULTILINE))
    for name, kind in dict(re.findall(r"^# TYPE (\w+) (\w+)", text, re.MULTILINE)).items():
        series = re.findall(rf"^{name}(?:_count)?\{{(.*)\}}", text, re.MULTILINE)
        yield name, kind, set(re.findall(r'(\w+)="[^"]*"', ",".join(series))), helps[name]


def console_metric_rows(console):
    console.create("hobbyist")
    for name, kind, labels, text in metric_rows(console.request("GET", "/metrics")[1]):
        # A metric has no series until the service has a backup, a sample or a standby region.
        yield name, kind, labels or {"service"}, text


def operator_metric_rows():
    """These come from the source, because the operator needs a Kubernetes cluster to run."""
    source = (REPOSITORY / "src/control/operator/metrics.rs").read_text()
    pattern = r'(?:let help = "(.*)";\s+)?registry\.register\("(\w+)", (?:help|"(.*)")'
    registered = re.findall(pattern, source)
    assert len(registered) == source.count(".register(") > 0

    for text, name, inline_text in registered:
        is_gauge = name.startswith("cache_") or name == "operator_leader"
        labels = {"namespace", "cache"} if name.startswith("cache_") else set()
        labels |= {"method"} if name == "operator_api_requests" else set()
        name, kind = (name, "gauge") if is_gauge else (f"{name}_total", "counter")
        yield f"pontoon_{name}", kind, labels, f"{text or inline_text}."


def assert_metrics_page(processes):
    blocks = []
    for process, rows in processes.items():
        cells = [
            (f"`{name}`", kind, quoted(sorted(labels)), text) for name, kind, labels, text in rows
        ]
        blocks += [f"## {process}", table(["Metric", "Type", "Labels", "Meaning"], sorted(cells))]
    assert_is_checked_in("metrics", blocks)


def assert_info_page(replies):
    sections = defaultdict(set)
    for title, lines in re.findall(r"^# (\w+)\s+([^#]*)", "".join(replies), re.MULTILINE):
        for name in re.findall(r"^([^:\s]+):", lines, re.MULTILINE):
            families = (it for it, pattern in INFO_FAMILIES.items() if re.fullmatch(pattern, name))
            sections[title].add(next(families, name))
    for title, names in UNOBSERVED_INFO.items():
        sections[title].update(names.split())

    meanings, blocks = info_fields(), []
    for title, names in sorted(sections.items()):
        blocks.append(f"## {title}")
        own = {name: meanings.get(name, UNDESCRIBED) for name in sorted(names)}
        if as_in_redis := [name for name, meaning in own.items() if meaning is None]:
            blocks.append(paragraph(f"{AS_IN_REDIS} {quoted(as_in_redis)}."))
        if rows := [(f"`{name}`", meaning) for name, meaning in own.items() if meaning]:
            blocks.append(table(["Field", "Meaning"], rows))

    assert_is_checked_in("info", blocks)
    assert UNDESCRIBED not in info_fields().values(), "describe the new fields on the page"


def test_the_pages_about_metrics_and_info_are_current(
    launch, new_cluster, new_console, serve, tmp_path
):
    status_port = free_port()
    member = serve(*backup_flags(tmp_path), "--pontoon-status-port", status_port)
    source = new_cluster("business", "--unrestricted")
    standby = launch(Cluster, "hobbyist", ["--standby-of", source.dir])
    sharded = launch(Sharded, "hobbyist", 2)
    client = source.client()
    client.config_set("maxmemory", 2 << 20, "maxmemory-policy", "allkeys-lru")
    client.set("key", "value")
    wait_equal(source, standby)

    def has_hit_estimate():
        client.mget([f"key:{number}" for number in range(2000)])
        return "estimated_hit_ratio_half" in client.info("stats")

    wait_for("an estimate of the hit ratio", has_hit_estimate)

    replies = [service.command("INFO", "everything") for service in (source, standby, sharded)]
    wait_for_backups(member)
    replies.append(pontoon("admin", "command", "--dir", member.dir, "INFO", "pontoon").stdout)
    assert_info_page(replies)

    scrapes = metrics(source.primary()), fetch(status_port, "/metrics")[1]
    node_rows = list(metric_rows(*scrapes))
    assert_metrics_page(
        {
            "Node": node_rows,
            "Console": console_metric_rows(new_console()),
            "Operator": operator_metric_rows(),
        }
    )

    # A metric that needs a state which this test does not reach must not be missing from the page.
    sources = [path.read_text() for path in (REPOSITORY / "src/node").rglob("metrics.rs")]
    declared = set(re.findall(r'"(pontoon_\w+)",', "".join(sources)))
    assert declared == {name for name, *_ in node_rows}


def json_rows(documents):
    """The path and type of each field that any of the documents has."""
    fields = {field for document in documents for field in json_fields(document)}
    rows = {(path, kind) for path, kind in fields if kind and INTERNAL_JSON not in path}

    for path in {path for path, kind in fields if not kind}:
        if not any(re.match(rf"{re.escape(path)}\b", known) for known, _ in rows):
            ends = [end for end in UNOBSERVED_JSON if path.endswith(end)]
            assert ends, f"{path} is null or empty; add its type to UNOBSERVED_JSON"
            rows |= {(path + rest, kind) for rest, kind in UNOBSERVED_JSON[ends[0]].items()}

    # These objects have a key for each data type.
    rows = {(re.sub(r"(types|by_type)\.\w+$", r"\1.NAME", path), kind) for path, kind in rows}
    return [(f"`{path}`", kind) for path, kind in sorted(rows)]


class Outputs(defaultdict):
    """The JSON documents that each command has printed."""

    def __init__(self):
        super().__init__(list)

    def run(self, command, *args):
        done = pontoon(*command.split(), *args, "--output", "json")
        self[command].append(json.loads(done.stdout))
        return self[command][-1]


def run_tools(outputs, tmp_path):
    outputs.run("version")
    outputs.run("certs", "--dir", tmp_path / "certs", "--cluster-id", "c-1", "--node", 1)
    # The exit status depends on the host.
    doctor = pontoon("doctor", "--data-dir", tmp_path, "--output", "json", check=False)
    outputs["doctor"].append(json.loads(doctor.stdout))

    pontoon("disk-key", "generate", tmp_path / "disk.key")
    outputs.run("disk-key rotate", tmp_path / "disk.key")
    outputs.run("disk-key list", tmp_path / "disk.key")


def run_data_commands(outputs, cluster, tmp_path):
    client, at = cluster.client(), ["--dir", cluster.dir]
    client.set("key", "value")
    outputs.run("export", tmp_path / "dump.rdb", *at)
    client.delete("key")
    outputs.run("import --dry-run", tmp_path / "dump.rdb", *at)
    outputs.run("import", tmp_path / "dump.rdb", *at)

    pontoon("backup", "keygen", "--out", tmp_path / "master.key")
    archive = ["--store", tmp_path / "archive", "--master-key", tmp_path / "master.key"]
    outputs.run("backup create", *archive, *at)
    client.set("key", "changed")
    outputs.run("backup archive", *archive, *at)
    outputs.run("backup list", *archive)
    outputs.run("backup verify", *archive)
    outputs.run("backup prune", *archive, "--before", "1d ago")
    outputs.run("backup restore", *archive, "--to", tmp_path / "restored", "--port", free_port())

    # These print the same manifests, but only that of a full backup has a digest.
    for command in "backup create", "backup archive":
        outputs[command] += outputs["backup list"]


def run_node_commands(outputs, cluster):
    at = ["--dir", cluster.dir]
    outputs["service.json"].append(cluster.status())
    outputs.run("cluster status", *at)
    for verb in "status", "members", "digest", "snapshot", "log", "correct-clock":
        outputs.run(f"admin {verb}", *at)

    to = ["--to", cluster.standby()["id"]]
    wait_for("a switchover", lambda: outputs.run("admin switchover", *at, *to))
    outputs.run("cluster restart-node", *at, "--node", cluster.nodes("witness")[0]["id"])
    outputs.run("cluster stop", *at)


def run_region_commands(outputs, source, standby, tmp_path):
    at = ["--dir", standby.dir]
    wait_equal(source, standby)
    outputs.run("cluster status", *at)
    outputs.run("cluster promote", *at)
    outputs.run("cluster detach", *at, "--yes")
    outputs.run("cluster invite", *at, "--out", tmp_path / "invitation")

    outputs.run("cluster encrypt", *at, "--disk-key", tmp_path / "disk.key")
    wait_for("the status file", lambda: standby.primary()["disk_key_id"])
    outputs["service.json"].append(standby.status())
    outputs.run("cluster status", *at)
    outputs.run("cluster set-plan", *at, "--plan", "hobbyist", "--memory", 1024)
    outputs.run("cluster add-node", *at)


def test_the_page_about_json_output_is_current(launch, new_cluster, serve, tmp_path):
    outputs = Outputs()
    member = serve(*backup_flags(tmp_path))
    outputs["admin backup"].append(admin(member, "backup"))
    outputs["admin restore"].append(admin(member, "restore", "--time", "now", "--yes"))
    run_tools(outputs, tmp_path)
    run_node_commands(outputs, new_cluster("business", "--set=http=yes"))

    source = new_cluster()
    run_data_commands(outputs, source, tmp_path)
    standby = launch(Cluster, "hobbyist", ["--standby-of", source.dir])
    run_region_commands(outputs, source, standby, tmp_path)

    at = ["--dir", launch(Sharded, "hobbyist", 2).dir]
    outputs.run("cluster status", *at)
    outputs.run("cluster reshard", *at, 3, "--observe", 0)

    commands_by_rows = defaultdict(list)
    for command, documents in sorted(outputs.items()):
        commands_by_rows[tuple(json_rows(documents))].append(command)

    blocks = []
    for rows, commands in commands_by_rows.items():
        blocks += [f"## {quoted(commands)}", table(["Field", "Type"], rows)]
    assert_is_checked_in("json", blocks)
