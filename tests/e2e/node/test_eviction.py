"""S3-FIFO, the access hints for standbys and the hit-ratio estimate, on a real cluster."""

import pytest

from harness import metrics, wait_for

VALUE = "v" * 1000
HOT = [f"hot:{n}" for n in range(200)]
# Room for about 1,400 keys.
MAXMEMORY = 2 << 20


def write(client, keys):
    for start in range(0, len(keys), 100):
        values = dict.fromkeys(keys[start : start + 100], VALUE)
        wait_for("a write", lambda values=values: client.mset(values))


def frequencies(cluster, node):
    """OBJECT FREQ of the hot keys, as one node has it."""
    with cluster.client(node) as client:
        pipeline = client.pipeline(transaction=False)
        pipeline.readonly()
        for key in HOT:
            pipeline.object("freq", key)
        return [count or 0 for count in pipeline.execute()[1:]]


@pytest.mark.parametrize(
    "policy", ["allkeys-s3fifo", pytest.param("allkeys-lfu", marks=pytest.mark.long)]
)
def test_a_promoted_standby_keeps_the_keys_that_were_read(new_cluster, policy):
    cluster = new_cluster("premium", "--unrestricted")
    client = cluster.client()
    settings = ["maxmemory", MAXMEMORY, "maxmemory-policy", policy.upper(), "lfu-log-factor", 0]
    wait_for("the settings", lambda: client.config_set(*settings))
    write(client, HOT + [f"cold:{n}" for n in range(800)])

    def standby_knows():
        for _ in range(12):
            client.mget(HOT)
        standby = cluster.standby()
        return min(frequencies(cluster, standby)) >= 12 and standby

    cluster.switch_over(wait_for("a standby to learn of the reads", standby_knows))
    write(client, [f"scan:{n}" for n in range(3000)])
    assert wait_for("the hot keys", lambda: client.exists(*HOT)) >= len(HOT) - 5

    # These keys do not all fit, but would in twice the memory.
    def estimate():
        client.mget([f"scan:{n}" for n in range(1000, 3000)])
        info = client.info()
        return "estimated_hit_ratio_double" in info and info

    info = wait_for("an estimate", estimate)
    assert info["maxmemory_policy"] == policy
    assert (info["mem_eviction_ghosts"] > 0) == (policy == "allkeys-s3fifo")
    assert info["hit_estimate_hits_half"] < info["hit_estimate_hits_double"]
    assert "pontoon_hit_estimate_hits_double_total" in metrics(cluster.primary())

    # No key is read from here on, so the restarted node learns only from the primary's scan.
    restarted = cluster.kill_primary()
    wait_for(
        "the restarted node to learn what is hot",
        lambda: sorted(frequencies(cluster, restarted))[5] >= 8,
    )
