"""A service's metric history is measured, survives a console restart, and is deleted with it."""

from harness import wait_for


def history(console, service_id, period="hour"):
    """The measured values of each series, by the start time of their points."""
    status, body = console.api("GET", f"/services/{service_id}/metrics?range={period}")
    assert status == 200, body
    return {
        series["name"]: {
            body["start_ms"] + index * body["step_ms"]: value
            for index, value in enumerate(series["values"])
            if value is not None
        }
        for series in body["series"]
    }


def test_history_is_kept_until_the_service_is_deleted(new_console):
    console = new_console()
    service_id = console.create("hobbyist")
    client = console.service(service_id).client()

    def has_every_series():
        client.set("key", "value")
        client.get("key")
        return all(history(console, service_id).values())

    wait_for("a value in every series", has_every_series, 60)
    before = history(console, service_id)
    peak = {name: max(points.values()) for name, points in before.items()}
    assert peak["hit_rate"] == 100 and peak["evictions"] == peak["lag"] == 0
    assert 0 < peak["used_memory"] < peak["maxmemory"]
    assert 0 < peak["commit_p50"] <= peak["commit_p99"]
    for name in ("operations", "execution_p99", "connections", "disk", "network_in", "network_out"):
        assert peak[name] > 0, name

    console.process.kill()
    console.process.wait()
    console.start()
    after = history(console, service_id)
    assert all(before[name].keys() <= after[name].keys() for name in before)
    for period in ("Day", "7d"):
        assert all(history(console, service_id, period).values())
    status, error = console.api("GET", f"/services/{service_id}/metrics?range=year")
    assert status == 422 and "use hour, day or week" in error["message"]

    file = console.dir / "metrics" / service_id
    assert file.stat().st_size <= 216 * 1024
    console.api("DELETE", f"/services/{service_id}")
    wait_for("the history to be deleted", lambda: not file.exists())
