"""The URL and token for HTTP clients, wherever they are shown, and the choice of version."""

import json
import os
import re
import subprocess

from test_pages import Session

from harness import pontoon, wait_for

PONG = {"result": "PONG"}


def run_example(command, directory):
    variables = {**os.environ, "no_proxy": "*"}
    output = subprocess.check_output(
        ["sh", "-c", command], cwd=directory, env=variables, timeout=60
    )
    return json.loads(output)


def ping_from_node(url, token, ca_file, directory):
    """Sends PING as Upstash's SDK does, with `fetch`."""
    script = f"""fetch("{url}/ping", {{ headers: {{ Authorization: "Bearer {token}" }} }})
        .then((response) => response.text()).then(console.log)"""
    return run_example(f"NODE_EXTRA_CA_CERTS={ca_file} node -e '{script}'", directory)


def example_in(text):
    return re.search(r"curl --cacert .*", text).group()


def test_the_console_shows_a_working_url_and_token(new_console, tmp_path):
    console = new_console()
    me = Session(console)

    def create(version):
        choices = {"http": "yes", "reported-version": version}
        return me.post("/new", name="edge", plan="hobbyist", **choices)

    assert "8.4.0" in create("9").find(r'id="version-error"[^>]*>([^<]*)')
    assert create("8.4.0").result == "edge was created."
    service_id = console.api("GET", "/services")[1][0]["service"]["id"]
    console.wait_running(service_id)
    service, path = console.service(service_id), f"/services/{service_id}"
    assert service.client().info("server")["redis_version"] == "8.4.0"

    def show():
        return pontoon("service", "show", "edge", "--dir", console.dir).stdout

    overview = console.api("GET", path)[1]
    connection = overview["connection"]
    url, token = f"https://localhost:{connection['port']}", connection["password"]
    assert overview["http"] == {"url": url, "token": token}
    assert overview["http_enabled"]

    # The examples run as they are shown.
    for name in (f"edge-{service_id}-ca.pem", f"{service_id}-ca.pem"):
        (tmp_path / name).write_text(connection["ca"])
    revealed, shown = me.get(path + "?reveal=yes"), show()
    assert run_example(revealed.snippet("curl"), tmp_path) == PONG
    assert run_example(example_in(shown), tmp_path) == PONG
    for text in (revealed.text, shown.replace(" ", "")):
        assert f"UPSTASH_REDIS_REST_URL{url}" in text
        assert f"UPSTASH_REDIS_REST_TOKEN{token}" in text
        [ca_file] = re.findall(r"NODE_EXTRA_CA_CERTS(\S+?\.pem)", text)
        assert ping_from_node(url, token, ca_file, tmp_path) == PONG

    # The token is hidden wherever the password is.
    assert token not in me.get(path).source
    assert console.api("GET", path + "?connection=false")[1]["http"] is None
    password = console.api("POST", "/members", {"name": "ada", "role": "viewer"})[1]["password"]
    assert token not in Session(console, "ada", password).get(path + "?reveal=yes").source

    # The console also notices changes that it did not make.
    service.command("CONFIG", "SET", "http", "no")
    wait_for("the hint", lambda: "turn on Redis over HTTP" in me.get(path).text)
    assert "UPSTASH" not in me.get(path).text + show()
    service.command("CONFIG", "SET", "http", "yes")
    wait_for("the URL", lambda: url in me.get(path).text)


def test_a_cluster_prints_a_working_url_and_token(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--set", "http=yes")
    details = cluster.status()["http"]

    text = pontoon("dev", "status", "--dir", cluster.dir).stdout
    assert f"UPSTASH_REDIS_REST_URL={details['url']}\n" in text
    assert f"UPSTASH_REDIS_REST_TOKEN={details['token']}\n" in text
    assert f"NODE_EXTRA_CA_CERTS={cluster.status()['ca']}\n" in text
    assert run_example(example_in(text), tmp_path) == PONG
