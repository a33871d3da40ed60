"""Metrics, alert rules and logs report trouble at the moment when it happens."""

import json
import re
import secrets
import shutil
import subprocess
import urllib.parse
import urllib.request

import pytest
import redis
import yaml

from dropin import Group
from harness import BIN, REPOSITORY, metrics, stop_process, wait_for
from ports import free_port

RULES = REPOSITORY / "cluster/alerts.yml"
DASHBOARD = REPOSITORY / "cluster/grafana.json"
# The panels that are empty for a single server, which has no log, store or backups.
GROUP_PANELS = {
    "Age of a group's backups",
    "Failing backups of a group",
    "Log and store on disk",
    "Log sync, p99",
    "Standby lag",
    "Store backlog",
}


def check_rules(directory, case):
    if not shutil.which("promtool"):
        pytest.skip("install prometheus, which has promtool")
    (directory / "test.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", directory / "test.yml"], check=True)


def test_metrics_are_served_during_a_long_script(new_cluster):
    cluster = new_cluster()
    node, client = cluster.primary(), cluster.client()
    cluster.command("CONFIG", "SET", "busy-reply-threshold", "50")
    client.set("key", "value")
    assert "\npontoon_keys 1\n" in metrics(node)

    def is_busy():
        try:
            client.get("key")
        except redis.ResponseError as error:
            return str(error).startswith("BUSY")

    script = cluster.client().connection_pool.get_connection()
    script.send_command("EVAL", "while true do end", 0)
    try:
        wait_for("the script to block clients", is_busy)
        lines = metrics(node).splitlines()
    finally:
        client.script_kill()
    for line in 'pontoon_role{role="primary"} 1', "pontoon_engine_busy 1", "pontoon_keys 1":
        assert line in lines
    wait_for("the end of the script", lambda: "\npontoon_engine_busy 0\n" in metrics(node))


def test_the_problem_counter_starts_at_zero(new_console):
    status, text = new_console().request("GET", "/metrics")
    assert status == 200
    assert 'pontoon_events_total{kind="problem"} 0' in text.splitlines()


@pytest.mark.parametrize(
    ("samples", "minute", "fires"),
    [
        ("0x20 1x20", 22, True),
        ("_x20 1x20", 22, True),  # The problem came before the first scrape.
        ("0x40", 22, False),
        ("_x20 1x20", 35, False),
        ("1x19 _x15 1x15", 46, False),  # An old problem, seen again after missed scrapes.
    ],
)
def test_the_alert_fires_for_the_first_problem(tmp_path, samples, minute, fires):
    firing = 'count(ALERTS{alertname="PontoonProofFailed", alertstate="firing"})'
    case = {
        "interval": "1m",
        "input_series": [{"series": 'pontoon_events_total{kind="problem"}', "values": samples}],
        "promql_expr_test": [
            {
                "expr": firing,
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
            }
        ],
    }
    check_rules(tmp_path, case)


@pytest.mark.parametrize(
    ("failing", "archived", "verified", "alert"),
    [
        ("0x200", "0+60x200", "0x200", None),
        ("0x170 1x3 0x30", "0+60x200", "0x200", None),
        ("0x170 1x30", "0+60x200", "0x200", "Failing"),
        ("0x200", "0+60x160 9600x40", "0x200", "Late"),
        ("0x200", "0+60x200", "-100000x200", "NotVerified"),
        ("0x200", "_x200", "_x200", "Missing"),
        ("_x100 0x100", "_x200", "_x200", None),  # The first backup may still be running.
    ],
)
def test_a_groups_backups_raise_one_alert(tmp_path, failing, archived, verified, alert):
    samples = {
        "failing": failing,
        "archived_timestamp_seconds": archived,
        "verified_timestamp_seconds": verified,
    }
    series = [
        {"series": f'pontoon_backup_{name}{{cluster="a", instance="{member}"}}', "values": values}
        for name, values in samples.items()
        for member in range(3)
    ]
    labels = f'{{alertname="PontoonBackup{alert}", cluster="a"}}'
    query = {
        "expr": 'count by (alertname, cluster) (ALERTS{alertstate="firing"})',
        "eval_time": "180m",
        "exp_samples": [{"labels": labels, "value": 1}] if alert else [],
    }
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [query]})


class Prometheus:
    """Scrapes the ports in `clusters`, which is keyed by the label, and evaluates the rules."""

    def __init__(self, directory, clusters):
        self.dir, self.clusters, self.port = directory, clusters, free_port()
        self.log = directory / "prometheus.log"

    def start(self):
        targets = [
            {"targets": [f"127.0.0.1:{port}" for port in ports], "labels": {"cluster": name}}
            for name, ports in self.clusters.items()
        ]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": "pontoon", "static_configs": targets}],
        }
        self.dir.mkdir()
        (self.dir / "prometheus.yml").write_text(json.dumps(config))
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        command.append(f"--web.listen-address=127.0.0.1:{self.port}")
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=self.dir, stderr=log)

    def stop(self):
        stop_process(self.process)

    def query(self, expression):
        """The labels of the series in the result."""
        query = urllib.parse.urlencode({"query": expression})
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{self.port}/api/v1/query?{query}", timeout=60) as reply:
            return [series["metric"] for series in json.load(reply)["data"]["result"]]

    def empty_panels(self, cluster):
        """The titles of the panels about nodes that have a query without a result."""
        return {
            panel["title"]
            for panel in json.loads(DASHBOARD.read_text())["panels"]
            for target in panel["targets"]
            if "$cluster" in target["expr"]
            if not self.query(target["expr"].replace("$cluster", cluster))
        }

    def alerts(self):
        """The pending and firing alerts, except those that depend on this machine's disk."""
        series = self.query('ALERTS{alertname!~"PontoonSlowSync|PontoonDiskNearlyFull"}')
        return {(each["cluster"], each["alertname"].removeprefix("Pontoon")) for each in series}


@pytest.mark.long
def test_the_dashboard_and_the_rules_work_with_the_status_port(spawn, serve, launch, tmp_path):
    if not shutil.which("prometheus"):
        pytest.skip("install prometheus")
    archive, key = tmp_path / "archive", tmp_path / "key"
    archive.mkdir()
    key.write_text(secrets.token_hex(32))
    group = Group(spawn, tmp_path, "--pontoon-backup", archive, "--pontoon-backup-key-file", key)
    group.flags += ["--pontoon-witness", f"127.0.0.1:{group.ports[2]}"]
    ports = [free_port() for _ in range(4)]
    for index in range(3):
        group.start(index, "--pontoon-status-port", ports[index])
    single = serve("--pontoon-status-port", ports[3], name="single")
    prometheus = launch(Prometheus, {"group": ports[:3], "single": ports[3:]})

    def wait_until(what, probe, expected):
        def is_expected():
            assert probe() == expected
            return True

        wait_for(what, is_expected, 120)

    for server in single, group.members[0].wait_ready():
        assert server.client().set("key", "value")
    wait_until("the group's panels", lambda: prometheus.empty_panels("group"), set())
    wait_until("the server's panels", lambda: prometheus.empty_panels("single"), GROUP_PANELS)
    wait_until("no alert", prometheus.alerts, set())

    pages = [metrics({"metrics": f"127.0.0.1:{port}"}) for port in ports]
    for page in pages:
        subprocess.run(["promtool", "check", "metrics"], input=page, text=True, check=True)
    assert 'pontoon_role{role="witness"} 1' in pages[2].splitlines()
    rules = {each["name"]: each for each in yaml.safe_load(RULES.read_text())["groups"]}
    for name in re.findall(r"pontoon_\w+", str(rules["pontoon-groups"])):
        assert len(prometheus.query(name)) == 3, name

    archive.rename(tmp_path / "away")
    archive.touch()
    command = [BIN, "admin", "backup", "--dir", group.members[0].dir]
    assert subprocess.run(command).returncode != 0
    wait_until("the backups' alert", prometheus.alerts, {("group", "BackupFailing")})

    group.members[1 - group.primary()].stop()
    expected = {("group", name) for name in ("BackupFailing", "NodeDown", "StandbyDown")}
    wait_until("the standby's alerts", prometheus.alerts, expected)

    group.members[2].stop()
    single.stop()
    expected = {("group", "NoPrimary"), ("single", "NodeDown")}
    wait_for("the alerts of an outage", lambda: prometheus.alerts() >= expected)
    witness_down = f'ALERTS{{alertname="PontoonNodeDown", instance="127.0.0.1:{ports[2]}"}}'
    wait_for("the witness's alert", lambda: prometheus.query(witness_down))


def test_a_log_file_that_cannot_be_written_is_reported(new_cluster, tmp_path):
    cluster = new_cluster()
    node = cluster.primary()
    cluster.stop()
    log, stderr = tmp_path / "node.log", tmp_path / "stderr"
    log.symlink_to("/dev/full")
    config = cluster.dir / "node-1/node.toml"
    with stderr.open("w") as file:
        process = subprocess.Popen(
            [BIN, "node", "--config", config, "--log-file", log], stderr=file
        )
    try:
        wait_for("the node to serve", lambda: cluster.client(node).set("key", "value"))
        reports = stderr.read_text().splitlines()
        assert len(reports) == 1, "the failure is reported once, not for every line"
        assert str(log) in reports[0] and "No space left on device" in reports[0]
        name = "pontoon_logging_dropped_lines_total "
        [dropped] = [line for line in metrics(node).splitlines() if line.startswith(name)]
        assert int(dropped.removeprefix(name)) > 1
    finally:
        process.kill()
        process.wait()
