"""Uses upstash-redis and upstash-ratelimit as an application does. A wrong result raises."""

import asyncio

from upstash_ratelimit import FixedWindow, Ratelimit, SlidingWindow, TokenBucket
from upstash_redis import AsyncRedis, Redis
from upstash_redis.errors import UpstashError

OPTIONS = {"allow_telemetry": False, "rest_retries": 0}
# Windows start at multiples of their length, so a short one could end during the test.
WINDOW = (100_000, "d")


def values(redis):
    for value in ("OK", "", 'é😀"\\\r\n\0', 1.5, 2**63 - 2):
        assert redis.set("value", value)
        assert redis.mget("value", "missing") == [str(value), None]
    assert redis.incr("value") == 2**63 - 1

    try:
        redis.incr("value")
    except UpstashError as error:
        assert "overflow" in str(error)
    else:
        raise AssertionError("INCR did not overflow")


def batches(redis):
    """With three shards, each has one of the keys a, b and d."""
    for batch in (redis.pipeline(), redis.multi()):
        batch.set("a", 1).zadd("b", {"m": 0.5}).hset("d", "f", "v").zscore("b", "m").hgetall("d")
        assert batch.exec() == [True, 1, 1, 0.5, {"f": "v"}]
        assert redis.delete("a", "b", "d") == 3


def limiters(redis):
    for limiter in (FixedWindow(3, *WINDOW), SlidingWindow(3, *WINDOW), TokenBucket(3, 3, *WINDOW)):
        limit = Ratelimit(redis, limiter, prefix=type(limiter).__name__)
        assert [limit.limit("user").allowed for _ in range(4)] == [True, True, True, False]
        assert limit.get_remaining("user") == 0
        assert limit.limit("other").remaining == 2


async def concurrent_requests():
    async with AsyncRedis.from_env(**OPTIONS) as redis:
        counts = await asyncio.gather(*(redis.incr("count") for _ in range(5)))
    assert sorted(counts) == [1, 2, 3, 4, 5]


values(Redis.from_env(rest_encoding=None, **OPTIONS))
for step in (values, batches, limiters):
    step(Redis.from_env(**OPTIONS))
asyncio.run(concurrent_requests())
print("passed")
