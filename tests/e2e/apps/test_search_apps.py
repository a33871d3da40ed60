"""Unmodified libraries that need JSON and search, and the examples of docs/guides/search.md.

The programs in scenarios/ follow each library's quick start, and check their own results. They
share one service with TLS and the default list of restricted commands.
"""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
from environments import node_modules, python, run, variables

from harness import REPOSITORY, Cluster, wait_for


def needs_packages(name):
    return pytest.mark.downloads(install=lambda: python(name))


pytestmark = [pytest.mark.compat, needs_packages("common"), pytest.mark.step(name="apps")]

SCENARIOS = Path(__file__).parent / "scenarios"
MANUAL = (REPOSITORY / "docs/guides/search.md").read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    started = Cluster(tmp_path_factory.mktemp("apps") / "cluster", "business", [])
    try:
        started.start()
        yield started
    finally:
        started.stop()


@pytest.fixture
def service(cluster):
    """The shared cluster, without keys or indexes."""
    cluster.wait_healthy()
    cluster.client().flushall()
    return cluster


def code_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", MANUAL, re.MULTILINE | re.DOTALL)


def render(reply):
    """Formats a reply as the manual does."""
    if isinstance(reply, list):
        return f"({', '.join(map(render, reply))})"
    return str(reply)


def test_the_manuals_commands_reply_as_shown(service):
    client = service.client(decode_responses=True)
    client.response_callbacks.clear()
    examples = re.split(r"^> ", "".join(code_blocks("text")), flags=re.MULTILINE)[1:]
    assert examples

    for example in examples:
        request, reply = example.splitlines()
        assert render(client.execute_command(*shlex.split(request))) == reply, request


@pytest.mark.online
def test_the_manuals_python_runs_as_pasted(service):
    program = "".join(code_blocks("python"))
    shown = re.findall(r"^print\(.*  # (.*)", program, re.MULTILINE)
    assert shown
    assert run(service, python("common"), "-c", program).splitlines() == shown


@pytest.mark.parametrize(
    ("library", "packages"),
    [
        ("redisvl", "common"),
        ("langchain", "common"),
        pytest.param("mem0", "mem0", marks=[pytest.mark.long, needs_packages("mem0")]),
        pytest.param("litellm", "litellm", marks=[pytest.mark.long, needs_packages("litellm")]),
        pytest.param(
            "llamaindex", "llamaindex", marks=[pytest.mark.long, needs_packages("llamaindex")]
        ),
    ],
)
def test_a_library_runs_with_the_default_settings(service, library, packages):
    run(service, python(packages), SCENARIOS / f"{library}_app.py")
    assert service.client().execute_command("FT._LIST")


def test_redis_om_for_python_runs_with_its_two_settings(service):
    def configure(allowed, version):
        service.command("CONFIG", "SET", "allowed-subcommands", allowed)
        service.command("CONFIG", "SET", "reported-version", version)

    default_version = service.client().info("server")["redis_version"]
    configure("command|info", "7.4.0")
    try:
        run(service, python("common"), SCENARIOS / "redis_om_app.py")
    finally:
        configure("", default_version)
    assert len(service.client().execute_command("FT._LIST")) == 2


@pytest.mark.downloads(install=node_modules)
def test_redis_om_for_node_runs(service):
    status = service.status()
    connection = {"REDIS_URL": status["uri"], "NODE_EXTRA_CA_CERTS": status["ca"]}
    run(service, "node", SCENARIOS / "redis_om_app.js", NODE_PATH=node_modules(), **connection)
    assert len(service.client().keys("boat-*")) == 2


def test_a_langgraph_conversation_continues_after_the_primary_is_killed(service):
    command = [python("common"), SCENARIOS / "langgraph_app.py"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=variables(service), **pipes) as program:
        try:
            assert "ready for the failover\n" in program.stdout
            service.kill_primary()
            wait_for("the new primary", lambda: service.client().set("probe", 1))

            program.communicate("\n", timeout=120)
            assert program.returncode == 0
        finally:
            program.kill()
