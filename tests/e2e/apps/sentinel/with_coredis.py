"""coredis as a Sentinel client; see test_sentinel_clients.py."""

import asyncio
import os
import ssl
import sys

from coredis import Sentinel
from coredis.connection import TCPLocation
from coredis.exceptions import RedisError


async def main():
    options = {"ssl_context": ssl.create_default_context(), "password": os.environ["PASSWORD"]}
    seed = TCPLocation("localhost", int(os.environ["PORT"]))
    sentinel = Sentinel([seed], sentinel_kwargs=dict(options), decode_responses=True, **options)
    primary = sentinel.primary_for("mymaster")
    replica = sentinel.replica_for("mymaster")

    async with sentinel, primary, replica:
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                await primary.set("coredis", line.strip())
                print(await replica.get("coredis"), flush=True)
            except RedisError as error:
                print("error", repr(error), flush=True)


asyncio.run(main())
