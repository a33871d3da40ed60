"""Metrics, alert rules and logs report trouble at the moment when it happens."""

import json
import shutil
import subprocess

import pytest
import redis

from harness import BIN, REPOSITORY, metrics, wait_for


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
    if not shutil.which("promtool"):
        pytest.skip("install prometheus, which has promtool")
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
    rules = [str(REPOSITORY / "cluster/alerts.yml")]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": rules, "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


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
