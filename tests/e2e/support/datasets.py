"""Fills a server with every type that it has, and compares two servers key by key.

Values are read with ordinary commands, never with DUMP, so the comparison does not depend on the
code that imports and exports use.
"""

import redis

# In 2100, so that nothing expires during a test.
FAR = 4_102_444_800_000
# Redis 6.2 only reports the remaining life of a key, so its expiry times are not exact.
EXPIRY_SLACK_MS = 2000


def raw(client):
    """A client of the same server and database that returns replies without parsing them."""
    plain = redis.Redis(connection_pool=client.connection_pool)
    plain.response_callbacks = {}
    return plain


def accepts(client, *words):
    """Runs a command that the server may be too old for, and returns whether it had it."""
    try:
        client.execute_command(*words)
    except redis.ResponseError as error:
        if "unknown" not in str(error).lower():
            raise
        return False
    return True


def fill(client, prefix=""):
    """Writes every type and encoding that the server has into the client's database.

    A `prefix` such as "{a}" keeps all keys in one slot of a cluster.
    """
    client = raw(client)
    pipe = client.pipeline(transaction=False)

    def run(command, key, *words):
        pipe.execute_command(*command.split(), prefix.encode() + key, *words)

    def pairs(count, first, second):
        return [word for n in range(count) for word in (first(n), second(n))]

    strings = [b"", b"text", 7, -300, 2**31, 2**63, b"007", bytes(range(256)), b"long " * 5000]
    for n, value in enumerate(strings):
        run("SET", b"string:%d" % n, value)
    run("SET", b"odd \r\n\x00\xff key", 1)
    run("SET", b"string:expiring", "soon", "PXAT", FAR)
    run("SETBIT", b"bitmap", 100_000, 1)
    run("PFADD", b"hll:sparse", *range(10))
    run("PFADD", b"hll:dense", *range(4000))
    run("GEOADD", b"geo", 13.36, 38.11, "Palermo", 15.08, 37.5, "Catania")
    for size, count in ((b"small", 5), (b"large", 700)):
        run("RPUSH", b"list:" + size, *pairs(count, int, "element {}".format))
        run("SADD", b"set:numbers:" + size, *range(-2, count))
        run("SADD", b"set:" + size, *map("member {}".format, range(count)))
        run("HSET", b"hash:" + size, *pairs(count, "f{}".format, int))
        run("ZADD", b"zset:" + size, *pairs(count, lambda n: n / 4, "m{}".format))
    run("RPUSH", b"list:wide", b"x" * 10_000, "", b"y" * 10_000)
    run("ZADD", b"zset:extremes", "-inf", "low", "inf", "high", "1e300", "huge")
    run("PEXPIREAT", b"list:small", FAR + 1)
    run("PEXPIREAT", b"hash:large", FAR + 2)

    run("XADD", b"stream:plain", "1-1", "a", 1)
    run("XADD", b"stream:emptied", "MAXLEN", 0, "5-5", "a", 1)
    for n in range(1, 251):
        run("XADD", b"stream:groups", f"{n}-1", "n", n, *(["extra", n] if n % 7 == 0 else []))
    run("XGROUP CREATE", b"stream:groups", "idle", "$")
    run("XGROUP CREATE", b"stream:groups", "busy", 0)
    run("XGROUP CREATECONSUMER", b"stream:groups", "busy", "waiting")
    run("XREADGROUP GROUP busy alice COUNT 4 STREAMS", b"stream:groups", ">")
    run("XREADGROUP GROUP busy bob COUNT 3 STREAMS", b"stream:groups", ">")
    run("XACK", b"stream:groups", "busy", "1-1")
    run("XDEL", b"stream:groups", "100-1")
    pipe.execute()

    for size, count in (("small", 4), ("large", 700)):
        key = f"{prefix}hash:expiring:{size}"
        client.execute_command("HSET", key, *pairs(count, "f{}".format, int))
        if accepts(client, "HPEXPIREAT", key, FAR + 3, "FIELDS", 2, "f0", "f1"):
            client.execute_command("HPEXPIREAT", key, FAR + 4, "FIELDS", 1, "f2")
    accepts(client, "XNACK", f"{prefix}stream:groups", "busy", "FAIL", "IDS", 1, "3-1")


def as_dict(words):
    return dict(zip(words[::2], words[1::2], strict=True))


def describe_hash(client, key):
    fields = as_dict(client.execute_command("HGETALL", key))
    try:
        times = client.execute_command("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    except redis.ResponseError as error:
        if "unknown command" not in str(error):
            raise
        times = [-1] * len(fields)
    return dict(zip(fields, zip(fields.values(), times, strict=True), strict=True))


def describe_stream(client, key):
    """The stream, and the details of it that replication and older servers do not keep exactly."""
    full = as_dict(client.execute_command("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    value = {"entries": full[b"entries"], "last": full[b"last-generated-id"], "groups": {}}
    details = {name: full[name] for name in full.keys() & {b"entries-added"}}
    details |= {name: full[name] for name in full.keys() & {b"max-deleted-entry-id"}}
    for group in map(as_dict, full[b"groups"]):
        name, pending = group[b"name"], group[b"pending"]
        value["groups"][name] = (group[b"last-delivered-id"], [entry[:2] for entry in pending])
        details[name, "deliveries"] = [entry[2:] for entry in pending]
        details[name, "consumers"] = sorted(as_dict(c)[b"name"] for c in group[b"consumers"])
        if b"entries-read" in group:
            details[name, "read"] = group[b"entries-read"]
    return value, details


def describe(client, key):
    """A key's type, value, expiry time and stream details."""
    ask = client.execute_command
    kind, details = ask("TYPE", key), {}
    if kind == b"string":
        value = ask("GET", key)
    elif kind == b"list":
        value = ask("LRANGE", key, 0, -1)
    elif kind == b"set":
        value = set(ask("SMEMBERS", key))
    elif kind == b"zset":
        scores = as_dict(ask("ZRANGE", key, 0, -1, "WITHSCORES"))
        value = {member: float(score) for member, score in scores.items()}
    elif kind == b"hash":
        value = describe_hash(client, key)
    elif kind == b"stream":
        value, details = describe_stream(client, key)
    else:
        value = None
    try:
        expiry, slack = ask("PEXPIRETIME", key), 0
    except redis.ResponseError:
        seconds, microseconds = map(int, ask("TIME"))
        expiry, slack = ask("PTTL", key), EXPIRY_SLACK_MS
        if expiry >= 0:
            expiry += seconds * 1000 + microseconds // 1000
    return {"type": kind, "value": value, "expiry": expiry, "slack": slack, "details": details}


def snapshot(server, databases=None):
    """Describes every key, by (database, key). `server` has a method `client(db=...)`.

    A list of servers, such as the shards of a cluster, is described as one.
    """
    if isinstance(server, dict):
        return server
    if isinstance(server, list | tuple):
        return {name: key for one in server for name, key in snapshot(one, databases).items()}
    if databases is None:
        databases = [int(name[2:]) for name in server.client().info("keyspace")]
    keys = {}
    for db in databases:
        owner = server.client(db=db)
        client = raw(owner)
        for key in client.execute_command("KEYS", "*"):
            keys[db, key] = describe(client, key)
        owner.close()
    return keys


def assert_same(expected, found, exact=True):
    """Asserts that two servers, lists of servers or snapshots hold the same keys.

    `exact=False` leaves out what replication does not carry: the delivery times and counts of
    pending entries, idle consumers, and the counters of streams and groups.
    """
    expected, found = snapshot(expected), snapshot(found)
    missing, extra = expected.keys() - found.keys(), found.keys() - expected.keys()
    assert not missing and not extra, f"missing {sorted(missing)[:10]}, extra {sorted(extra)[:10]}"
    for name, ours in expected.items():
        theirs = found[name]
        parts = [(part, ours[part], theirs[part]) for part in ("type", "value")]
        if abs(ours["expiry"] - theirs["expiry"]) > max(ours["slack"], theirs["slack"]):
            parts.append(("expiry", ours["expiry"], theirs["expiry"]))
        if exact:
            shared = ours["details"].keys() & theirs["details"].keys()
            parts += [(part, ours["details"][part], theirs["details"][part]) for part in shared]
        for part, want, got in parts:
            assert want == got, f"{part} of {name}: expected {want!r:.600}, found {got!r:.600}"
