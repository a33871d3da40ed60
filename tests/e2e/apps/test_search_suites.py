"""The search tests of redis-py and redisvl have the same results with three shards as without.

SEARCH_CHECKOUTS names a directory with checkouts of redis/redis-py (34817ce2) and
redis/redis-vl-python (0f640978). SEARCH_SUITE_FILTER selects some of their tests, as `-k` does.
"""

import os
import shutil
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest
from environments import python, variables

from inputs import needs
from shards import Sharded

CHECKOUTS = os.environ.get("SEARCH_CHECKOUTS")
FILTER = os.environ.get("SEARCH_SUITE_FILTER", "")

pytestmark = [
    pytest.mark.compat,
    pytest.mark.long,
    pytest.mark.timeout(3600),
    pytest.mark.step(name="apps"),
    pytest.mark.downloads(install=lambda: python("common")),
    pytest.mark.downloads(install=lambda: python("upstash-suite")),
    needs(CHECKOUTS, "checkouts of redis-py and redis-vl-python in SEARCH_CHECKOUTS"),
]

FLAGS = ["--unrestricted"]
# These send search commands between MULTI and EXEC, which shards refuse.
IN_TRANSACTIONS = {"test_search_commands_in_pipeline", "test_hybrid_search_query_with_pipeline"}
# The other files need a model, a Redis Cluster or further packages.
REDISVL_FILES = """aggregation async_search_index bulk_operations flow flow_async hybrid
    multi_field_sorting_integration multi_prefix query search_index search_results
    stopwords_integration text_query_weights_integration unf_noindex_integration"""
REDISVL_FIXTURES = """
@pytest.fixture(scope="session")
def redis_container():
    pass


@pytest.fixture(scope="session")
def redis_url():
    return os.environ["REDIS_URL"]
"""


def redis_py(directory, url):
    """Copies the suite to `directory`, and returns the arguments that run it there."""
    shutil.copytree(Path(CHECKOUTS, "redis-py"), directory, ignore=shutil.ignore_patterns(".git"))

    # The suite would connect without TLS, whatever the URL.
    conftest = directory / "tests/conftest.py"
    plain = "connection_class = Connection"
    conftest.write_text(conftest.read_text().replace(plain, "connection_class = SSLConnection"))

    # Seven tests of FT.HYBRID expect ties in the order of the writes of one transaction. Shards
    # apply their parts at different times, so the documents are written one by one instead.
    tests = directory / "tests/test_search.py"
    text = tests.read_text().replace("pipeline = client.pipeline()", "pipeline = client")
    tests.write_text(text.replace("pipeline.execute()", "pass"))

    # The suite's filters of warnings need the package coverage.
    options = ["--override-ini=filterwarnings=", f"--redis-url={url}", f"--redis-mod-url={url}"]
    return ["tests/test_search.py", *options]


def redisvl(directory, _url):
    source = Path(CHECKOUTS, "redis-vl-python")
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns(".git", "docs"))

    # The suite would start Redis in a container.
    conftest = directory / "tests/conftest.py"
    text = conftest.read_text().replace("from testcontainers.compose import DockerCompose", "")
    conftest.write_text(text + REDISVL_FIXTURES)
    return [f"tests/integration/test_{name}.py" for name in REDISVL_FILES.split()]


def passing_tests(suite, service, directory):
    service.client().config_set("reported-version", "8.4.0")
    environment = variables(service)
    arguments = suite(directory, environment["REDIS_URL"])
    arguments += ["-k", FILTER]

    # Upstash's suite needs the same versions of pytest and pytest-asyncio.
    (packages,) = python("upstash-suite").parents[1].glob("lib/*/site-packages")
    command = [python("common"), "-m", "pytest", "-q", "--tb=line", "--junitxml=report.xml"]
    subprocess.run(
        [*command, *arguments], cwd=directory, env=environment | {"PYTHONPATH": packages}
    )

    cases = ElementTree.parse(directory / "report.xml").findall(".//testcase")
    return {(case.get("classname"), case.get("name")) for case in cases if len(case) == 0}


@pytest.mark.parametrize("suite", [redis_py, redisvl])
def test_shards_change_no_result(suite, launch, new_cluster, tmp_path, record_property):
    single = passing_tests(suite, new_cluster("hobbyist", *FLAGS), tmp_path / "single-suite")
    service = launch(Sharded, "hobbyist", 3, FLAGS, directory=tmp_path / "sharded")
    sharded = passing_tests(suite, service, tmp_path / "sharded-suite")
    record_property("figure", f"{len(single)} passed without shards, and {len(sharded)} with them")

    assert len(single) > (0 if FILTER else 70)
    assert {name for _, name in single ^ sharded} - IN_TRANSACTIONS == set()
