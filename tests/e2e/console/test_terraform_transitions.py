"""One apply leads from any valid configuration to any other, and the next plan is empty."""

import json
import os
import random
import shutil

import pytest

from harness import BIN, REPOSITORY, wait_for
from opentofu import Workspace, client_of, service_ids, tofu_binary

pytestmark = [pytest.mark.downloads(install=tofu_binary), pytest.mark.separate]

SEEDS = int(os.environ.get("PONTOON_TERRAFORM_SEEDS", "4"))
PLAN = """
[[plan]]
id = "{0}"
name = "{0}"
nodes = "one node"
memory_mib = {1}
disk_mib = {2}
history = "none"
price = "free"
"""
OPTIONS = {
    "allow_list": [[], ["127.0.0.0/8", "::1"], ["10.0.0.1/32", "127.0.0.0/8", "::1/128"]],
    "deletion_protection": [True, False],
    "maintenance_day": ["Sunday", "tuesday"],
    "maintenance_hour": [0, 23],
    "backup_hour": [0, 5],
    "release": ["next", "console"],
}
SETTINGS = {
    "allowed-subcommands": ["COMMAND|INFO", "config|get, command|info"],
    "async_lag_ms": ["2s", 50],
    "client-output-buffer-limit": ["pubsub 1m 1k 1m", "replica 1mb 0 0", "normal 1gb 0 0", ""],
    "databases": [1, 32],
    "durability": ["ASYNC", "sync"],
    "functions": [True, "no"],
    "http": [True, False],
    "lfu-decay-time": ["1h", 0],
    "lfu-log-factor": [0, 20],
    "lua-scripting": [False],
    "maxmemory-policy": ["allkeys_s3fifo", "volatile-ttl"],
    "notify-keyspace-events": ["KEAn", "xE", ""],
    "ordered-writes": [False],
    "redirect": [True],
    "reported-version": ["8.04.0", "7.2.6"],
    "restricted-commands": ["KEYS, debug", ""],
    "search-timeout": ["5s"],
    "search-timeout-max": [100],
    "sentinel": [True],
    "sentinel-name": [" main "],
    "tiered": [True, False],
    "timeout": ["5m", 0],
}
ACCESS = [
    {"preset": "all"},
    {"preset": "Read_Only", "durability": "ASYNC"},
    {"keys": ["*", "app:*"], "deny": ["DEL"]},
    {"read_keys": ["a:*"], "write_keys": ["a:*"], "durability": "sync"},
    {"channels": ["news"], "allow": ["@pubsub", "GET"]},
]
METRICS = ["memory", "Hit-Ratio", "disk_reads"]
APP = {"name": "app", "preset": "all"}


@pytest.fixture
def console(new_console, tmp_path):
    # The host has room for only one shard of the large plan.
    large_disk_mib = shutil.disk_usage(tmp_path).total * 2 // 3 >> 20

    catalog = tmp_path / "catalog.toml"
    catalog.write_text(
        (REPOSITORY / "src/console/catalog.toml").read_text()
        + PLAN.format("hobbyist-small", 128, 0)
        + PLAN.format("hobbyist-large", 256, large_disk_mib)
        + f'[[release]]\nid = "next"\nname = "next"\nprogram = "{BIN}"\n'
    )
    return new_console("--catalog", catalog)


@pytest.fixture
def tofu(console, tmp_path):
    return Workspace(tmp_path / "tofu", console)


def configure(tofu, users=(), alerts=(), **service):
    resources = {"pontoon_service": {"shop": {"name": "shop", "plan": "hobbyist"} | service}}
    for kind, parts in ("pontoon_user", users), ("pontoon_alert", alerts):
        for number, part in enumerate(parts):
            owner = {"service_id": "${pontoon_service.shop.id}"}
            resources.setdefault(kind, {})[f"n{number}"] = part | owner

    # An output makes a plan report any attribute that a refresh changes.
    outputs = {
        f"{kind}_{name}": {"value": f"${{{kind}.{name}}}", "sensitive": True}
        for kind, instances in resources.items()
        for name in instances
    }
    print(json.dumps(resources))
    (tofu.dir / "main.tf.json").write_text(json.dumps({"resource": resources, "output": outputs}))


def reach(tofu, **configuration):
    """Returns the service's attributes."""
    configure(tofu, **configuration)
    tofu.apply()
    tofu.assert_settled()
    return tofu.resources()["pontoon_service.shop"]


def assert_users_work(tofu):
    resources = tofu.resources()
    for address, user in resources.items():
        if address.startswith("pontoon_user."):
            login = {"username": user["name"], "password": user["password"]}
            with client_of(resources["pontoon_service.shop"], **login) as client:
                assert wait_for("the user to sign in", client.ping)


def random_configuration(rng, plans):
    def some(choices):
        return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.4}

    # Names and metrics move between resources.
    names = rng.sample(["app", "jobs", "ada@example.com"], rng.randrange(4))
    metrics = rng.sample(METRICS, rng.randrange(4))
    return some(OPTIONS) | {
        "name": rng.choice(["shop", " Store "]),
        "plan": rng.choice(plans),
        "shards": rng.randint(1, 3),
        "powered_on": rng.random() < 0.6,
        "settings": some(SETTINGS),
        "users": [{"name": name} | rng.choice(ACCESS) for name in names],
        "alerts": [
            {"metric": metric, "threshold": rng.uniform(1, 99)} | some({"duration": ["0", "2h"]})
            for metric in metrics
        ],
    }


def walk(console, tofu, configurations):
    configurations[-1]["deletion_protection"] = False
    for configuration in configurations:
        shop = reach(tofu, **configuration)

        # The provider reads neither the actual shards nor their alert rules.
        overview = console.api("GET", f"/services/{shop['id']}")[1]
        shards = overview["shards"] or [shop]
        assert len(shards) == configuration["shards"] and overview["resharding"] is None
        for shard in shards:
            alerts = console.api("GET", f"/services/{shard['id']}/alerts")[1]["alerts"]
            assert sum(alert["state"] != "off" for alert in alerts) == len(configuration["alerts"])

        if configuration["powered_on"]:
            assert_users_work(tofu)

    tofu.apply("-destroy")
    assert service_ids(console) == []


def test_a_random_pair(console, tofu):
    # With this seed, the service is powered off, has users and alerts, and gains a shard.
    rng = random.Random(2175)
    walk(console, tofu, [random_configuration(rng, [plan]) for plan in ("startup", "hobbyist")])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_pairs(console, tofu, seed):
    rng = random.Random(seed)
    plans = ["Hobbyist", "hobbyist-small", "startup", "business", "premium"]
    walk(console, tofu, [random_configuration(rng, plans) for _ in range(6)])


def test_a_plan_finds_mistakes_and_a_lost_password(console, tofu):
    shop = reach(tofu, users=[APP])
    assert shop["upstash_redis_rest_url"] == f"https://{shop['host']}:{shop['port']}"
    assert shop["upstash_redis_rest_token"] == shop["password"]

    for reason, mistake in {
        "unknown plan": {"plan": "huge"},
        "unknown release": {"release": "none", "region": "eu-central-1"},
        "do not fit": {"plan": "hobbyist-large", "shards": 2},
        "must be between": {"settings": {"databases": 0}},
        "contains a space": {"users": [{"name": "app", "keys": ["a b"]}]},
        "invalid threshold": {"alerts": [{"metric": "memory", "threshold": 120}]},
    }.items():
        configure(tofu, **mistake)
        assert reason in tofu.run("plan", status=1)

    users = f"/services/{shop['id']}/users"
    assert console.api("DELETE", users + "/app")[0] == 204
    assert console.api("POST", users, APP)[0] == 201
    reach(tofu, users=[APP])
    assert_users_work(tofu)


@pytest.mark.long
def test_room_is_added_before_it_is_taken_away(tofu):
    shop = reach(tofu, plan="hobbyist-large")
    # The data exceeds the 89 MiB that one shard of the small plan holds.
    value, count = b"x" * 16_000, 6200
    with client_of(shop) as client:
        for start in range(0, count, 50):
            client.mset({f"key:{number}": value for number in range(start, start + 50)})

    for configuration in [
        {"plan": "hobbyist-small", "shards": 2, "settings": {"timeout": 1}},
        {"plan": "hobbyist-large", "shards": 1},
        {"plan": "hobbyist-small", "shards": 1, "settings": {"tiered": True}},
        {"plan": "hobbyist-small", "shards": 2},
    ]:
        reach(tofu, **configuration)
        with client_of(shop) as client:
            assert wait_for("the shards", client.dbsize) == count
