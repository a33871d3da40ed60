"""The Data tab and its API: every type, any bytes, large values, concurrent changes and roles."""

import html
import html.parser
import http.client
import http.cookies
import json
import re
import ssl
import threading
from urllib.parse import urlencode

import pytest
from redis.exceptions import NoPermissionError

from harness import Console, wait_for

HOSTILE = b'</textarea><script>alert("x")</script>'
NAMES = [b"", b"\xff\x00\r\n", b" a&b=%41+ ", HOSTILE]


class Page(html.parser.HTMLParser):
    """The links and forms of a page, with the values that a browser would submit."""

    def __init__(self, status, text):
        super().__init__()
        self.status, self.text, self.links, self.forms, self.invalid = status, text, [], [], []
        self.open = self.select = None
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        given = dict(attributes)
        if given.get("aria-invalid"):
            self.invalid.append(given["name"])
        if tag == "form":
            self.forms.append({"action": given["action"], "fields": {}, "buttons": []})
        elif tag in ("a", "textarea"):
            self.open = {**given, "text": ""}
        elif tag == "button" and self.forms:
            self.open = {**given, "text": ""}
            self.forms[-1]["buttons"].append(self.open)
        elif tag == "input" and "name" in given:
            self.forms[-1]["fields"][given["name"]] = given.get("value", "")
        elif tag == "select":
            self.select = given["name"]
        elif tag == "option":
            fields = self.forms[-1]["fields"]
            if "selected" in given or self.select not in fields:
                fields[self.select] = given["value"]

    def handle_data(self, text):
        if self.open:
            self.open["text"] += text

    def handle_endtag(self, tag):
        if tag == "a":
            self.links.append(self.open)
        elif tag == "textarea":
            self.forms[-1]["fields"][self.open["name"]] = self.open["text"].removeprefix("\n")
        if tag in ("a", "textarea", "button"):
            self.open = None

    def link(self, text):
        return next(link["href"] for link in self.links if link["text"] == text)

    def form(self, button):
        """The URL and the fields that pressing a button submits."""
        for form in self.forms:
            for found in form["buttons"]:
                if found["text"] == button:
                    pressed = {found["name"]: found["value"]} if "name" in found else {}
                    return form["action"], {**form["fields"], **pressed}
        raise AssertionError(f"no button {button!r} in {self.text}")

    def message(self):
        found = re.search(r'class="(?:notice success|field-error)"[^>]*>([^<]*)', self.text)
        return html.unescape(found[1])


class Browser:
    """A signed-in user who follows links and redirects and submits forms."""

    def __init__(self, console, name, password):
        self.console, self.cookies = console, {}
        self.context = ssl.create_default_context(cafile=console.dir / "ca.pem")
        page = self.press(self.get("/sign-in"), "Sign in", name=name, password=password)
        assert page.status == 200

    def send(self, method, path, body=None, headers=()):
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items() if value)
        form = "application/x-www-form-urlencoded"
        connection = http.client.HTTPSConnection(
            "localhost", self.console.port, timeout=60, context=self.context
        )
        try:
            headers = {"Cookie": cookies, "Content-Type": form, **dict(headers)}
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        for header in response.headers.get_all("Set-Cookie", []):
            self.cookies.update({k: v.value for k, v in http.cookies.SimpleCookie(header).items()})
        if response.status == 303:
            return self.get(response.headers["Location"])
        assert "<script>" not in text
        return Page(response.status, text)

    def get(self, path):
        return self.send("GET", path)

    def follow(self, page, link):
        return self.get(page.link(link))

    def press(self, page, button, **typed):
        action, fields = page.form(button)
        assert typed.keys() <= fields.keys()
        sent = {name: re.sub(r"\r\n|\r|\n", "\r\n", v) for name, v in {**fields, **typed}.items()}
        return self.send("POST", action, urlencode(sent))


class Tab:
    """One service's data, reached by a Redis client, the API and the pages."""

    def __init__(self, console):
        self.console, self.id = console, console.create("hobbyist")
        self.redis, self.path = console.service(self.id).client(), f"/services/{self.id}/data"
        password = (console.dir / "operator-password").read_text().strip()
        self.browser = Browser(console, "operator", password)

    def read(self, route, **query):
        return self.console.api("GET", f"{self.path}/{route}?{urlencode(query)}")

    def edit(self, action, key, **fields):
        return self.console.api("POST", self.path + "/edit", dict(action=action, key=key, **fields))

    def page(self, key):
        return self.browser.get(f"{self.path}?key_hex={key.hex()}")

    def document(self, key):
        return self.redis.execute_command("JSON.GET", key).decode()

    def set_document(self, key, value, path="$"):
        self.redis.execute_command("JSON.SET", key, path, json.dumps(value))

    def pages(self, route, member, **query):
        """The items of each page of a listing."""
        cursor = ""
        while cursor is not None:
            status, page = self.read(route, cursor=cursor, **query)
            assert status == 200, page
            cursor = page["cursor"]
            yield page[member]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    console = Console(tmp_path_factory.mktemp("data") / "console", ())
    try:
        console.start()
        yield Tab(console)
    finally:
        console.stop()


@pytest.fixture
def tab(shared):
    shared.redis.flushall()
    return shared


@pytest.mark.parametrize("name", NAMES)
def test_any_name_works_as_a_key_and_as_a_field(tab, name):
    browser = tab.browser
    tab.redis.hset(name, name, "old")
    [link] = [a["href"] for a in browser.get(tab.path).links if "&key" in a["href"]]
    saved = browser.press(browser.follow(browser.get(link), "Edit"), "Save", value="new")
    assert saved.message() == "Field saved."
    assert tab.redis.hgetall(name) == {name: b"new"}

    [listed] = tab.read("keys")[1]["keys"]
    assert listed["name"] == ({"hex": name.hex()} if b"\xff" in name else name.decode())
    assert tab.edit("expire", listed["name"], ttl="1h")[0] == 200
    assert 3500 < tab.redis.ttl(name) <= 3600

    question = browser.follow(saved, "Delete key")
    assert tab.redis.exists(name)
    assert browser.press(question, "Delete key").message() == "Key deleted."
    assert tab.redis.dbsize() == 0


def test_saving_keeps_untouched_bytes_and_the_expiry(tab):
    values = [b"\na\n", b"a\r\nb\r\n", b"a\r\nb\nc\r", b"C:\\new", bytes(range(256)), *NAMES]
    for value in values:
        tab.redis.set("k", value, ex=1000)
        page = tab.page(b"k")
        saved = tab.browser.press(page, "Save", value=page.form("Save")[1]["value"] + "!")
        assert saved.message() == "Value saved."
        assert tab.redis.get("k") == value + b"!"
        assert 900 < tab.redis.ttl("k") <= 1000


def test_every_type_is_created_edited_and_emptied_on_the_pages(tab):
    browser, redis = tab.browser, tab.redis

    def create(kind, **typed):
        form = browser.follow(browser.follow(browser.get(tab.path), "New key"), kind)
        page = browser.press(form, "Create key", key=kind, ttl=" 2H ", **typed)
        assert page.message() == "Key created."
        return page

    def edit(page, **typed):
        return browser.press(browser.follow(page, "Edit"), "Save", **typed)

    def remove(page, noun):
        return browser.press(browser.follow(page, "Remove"), f"Remove {noun}")

    create("String", value=r"\xff\x00", format="escaped")
    assert redis.get("String") == b"\xff\x00"

    page = browser.press(create("Hash", name="a", value="1"), "Add field", name="b", value="")
    remove(page, "field")
    assert redis.hgetall("Hash") == {b"b": b""}

    page = browser.press(create("List", value="x"), "Add element", value="y")
    page = edit(browser.press(page, "Add element", value="w", end="head"), value="y")
    assert redis.lrange("List", 0, -1) == [b"y", b"x", b"y"]
    last = [link["href"] for link in page.links if link["text"] == "Remove"][-1]
    browser.press(browser.get(last), "Remove element")
    assert redis.lrange("List", 0, -1) == [b"y", b"x"]

    members = edit(create("Set", name="a"), new_name="b")
    assert redis.smembers("Set") == {b"b"}

    edit(create("Sorted set", name="a", value="1"), new_name="b", value=" -2.5 ")
    assert redis.zrange("Sorted set", 0, -1, withscores=True) == [(b"b", -2.5)]

    page = create("Stream", name="1-1", **{"field-1": "f", "value-1": "v"})
    page = browser.press(page, "Add entry", name="2-1", **{"field-1": "g", "field-3": "h"})
    assert "<pre>\nv</pre>" in browser.follow(page, "View").text
    remove(page, "entry")
    assert redis.xrange("Stream") == [(b"2-1", {b"g": b"", b"h": b""})]

    assert [7000 < redis.ttl(key) <= 7200 for key in redis.keys()] == [True] * 6
    assert browser.press(members, "Remove expiry").message() == "Expiry removed."
    assert redis.ttl("Set") == -1
    assert "was deleted" in remove(members, "member").message()
    assert not redis.exists("Set")


def field_deadlines(redis, key):
    fields = redis.hkeys(key)
    return dict(zip(fields, redis.hpexpiretime(key, *fields), strict=True))


def test_saving_a_field_keeps_every_expiry(tab):
    browser, redis = tab.browser, tab.redis
    redis.hset("h", mapping={"a": b"\xff\r\n", "large": "x" * 9000, "lasting": "1"})
    redis.hpexpire("h", 5_000_123, "a", "large")
    redis.expire("h", 9000)
    before = redis.pexpiretime("h"), field_deadlines(redis, "h")

    page = browser.follow(tab.page(b"h"), "Edit")
    browser.press(page, "Save", value=page.form("Save")[1]["value"] + "!")
    browser.press(browser.get(tab.path + "/edit?key=h&element=large"), "Save", value="-")
    assert tab.edit("update", "h", name="lasting", value="2")[0] == 200

    assert redis.hmget("h", "a", "large", "lasting") == [b"\xff\r\n!", b"-" + b"x" * 808, b"2"]
    assert (redis.pexpiretime("h"), field_deadlines(redis, "h")) == before


def test_field_expiry_in_the_api(tab):
    redis = tab.redis
    new = {"name": "a", "value": "1", "field_ttl": "1h"}
    assert tab.edit("create", "h", kind="hash", ttl="1d", **new)[0] == 200
    assert tab.edit("add", "h", name="b", value="2")[0] == 200
    deadline = redis.pexpiretime("h")

    a, b = tab.read("key", key="h")[1]["elements"]
    assert 3_000_000 < a["ttl_ms"] <= 3_600_000 and b["ttl_ms"] is None

    assert tab.edit("expire", "h", name="b", ttl="2h")[1]["outcome"] == "field expiry set"
    assert tab.read("key", key="h", element="b")[1]["elements"][0]["ttl_ms"] > 3_600_000
    for _ in range(2):
        assert tab.edit("persist", "h", name="a")[0] == 200

    assert tab.edit("expire", "h", name="missing", ttl="1h")[0] == 404
    assert tab.edit("expire", "h", name="a", ttl="0")[0] == 422
    assert tab.edit("add", "h", name="c", value="3", field_ttl="soon")[0] == 422
    assert (redis.httl("h", "a", "c"), redis.pexpiretime("h")) == ([-1, -2], deadline)


def test_field_expiry_on_the_pages(tab):
    browser, redis = tab.browser, tab.redis
    redis.hset("h", "lasting", "1")
    key = browser.press(tab.page(b"h"), "Add field", name="a", value="1", field_ttl="2d 30m")
    assert "<td>in 2 d</td>" in key.text and "<td>with the key</td>" in key.text

    page = browser.follow(key, "Edit")
    assert "This field expires in 2 d." in page.text
    refused = browser.press(page, "Set expiry", ttl="soon")
    assert (refused.status, refused.invalid) == (422, ["ttl"])
    assert browser.press(refused, "Set expiry", ttl="1H").message() == "Field expiry set."
    assert 3000 < redis.httl("h", "a")[0] <= 3600
    assert browser.press(page, "Remove expiry").message() == "Field expiry removed."
    assert redis.httl("h", "a") == [-1]

    redis.hpexpire("h", 1, "a")
    wait_for("the field to expire", lambda: not redis.hexists("h", "a"))
    assert browser.press(page, "Save", value="2").status == 404
    assert browser.press(page, "Set expiry", ttl="1h").status == 404
    assert (field_deadlines(redis, "h"), redis.ttl("h")) == ({b"lasting": -1}, -1)


def test_renaming_a_member_keeps_its_current_score(tab):
    for score in (0.1 + 0.2, 5e-324, 2.0**63, float("-inf")):
        tab.redis.delete("z")
        tab.redis.zadd("z", {"old": 1})
        page = tab.browser.follow(tab.page(b"z"), "Edit")
        tab.redis.zadd("z", {"old": score})

        assert tab.browser.press(page, "Save", value="2").status == 409
        assert tab.browser.press(page, "Save", new_name="new").message() == "Member saved."
        assert tab.redis.zrange("z", 0, -1, withscores=True) == [(b"new", score)]


def test_a_score_is_edited_as_it_was_read(tab):
    tab.redis.zadd("z", {"m": 1234, "x" * 100: 3.1})

    score = tab.read("key", key="z", element="m", length=2)[1]["elements"][0]["value"]
    part = {"version": score["version"], "offset": 0, "length": 2}
    assert tab.edit("update", "z", name="m", value="99", **part)[0] == 200
    assert tab.redis.zscore("z", "m") == 9934

    [found] = tab.read("key", key="z", pattern="x*")[1]["elements"]
    assert tab.edit("remove", "z", name=found["name"], version=found["value"]["version"])[0] == 200


def test_saving_twice_does_not_replace_another_list_element(tab):
    tab.redis.rpush("list", "a", "b")
    page = tab.browser.follow(tab.page(b"list"), "Edit")
    tab.redis.lpush("list", "theirs")

    refused = tab.browser.press(page, "Save", value="mine")
    assert tab.browser.press(refused, "Save").status == 409
    assert tab.redis.lrange("list", 0, -1) == [b"theirs", b"a", b"b"]


def test_an_edit_and_its_reverse_leave_the_key_as_it_was(tab):
    redis = tab.redis
    redis.set("string", "a")
    redis.hset("hash", "a", "a")
    redis.hexpire("hash", 5000, "a")
    redis.rpush("list", "b", "a")
    redis.sadd("set", "a")
    redis.zadd("zset", {"a": 0.1})

    def update(**name):
        return [("update", {**name, "value": value}) for value in "ba"]

    def add_and_remove(added, **fields):
        return [("add", fields), ("remove", {"name": added})]

    rename = [("update", {"name": old, "new_name": new}) for old, new in ("ab", "ba")]
    for key, edits in {
        "string": update(),
        "list": update(name="1") + add_and_remove("2", value="b"),
        "set": rename + add_and_remove("b", name="b"),
        "zset": rename + add_and_remove("b", name="b", value="1"),
        "hash": update(name="a") + add_and_remove("b", name="b", value="1"),
    }.items():
        redis.expire(key, 9000)
        before = redis.dump(key), redis.pexpiretime(key)
        for action, fields in edits:
            assert tab.edit(action, key, **fields)[0] == 200
        assert (redis.dump(key), redis.pexpiretime(key)) == before, key


def test_an_emptied_stream_keeps_its_groups_and_expiry(tab):
    redis = tab.redis
    redis.xadd("s", {"f": "v"}, "1-1")
    redis.xgroup_create("s", "g", 0)
    redis.xreadgroup("g", "c", {"s": ">"})
    redis.expire("s", 9000)
    before = redis.xpending("s", "g"), redis.pexpiretime("s")

    assert tab.edit("remove", "s", name="1-1")[1]["exists"]
    assert tab.edit("add", "s", name="2-1", fields=["f", "w"])[0] == 200

    assert (redis.xpending("s", "g"), redis.pexpiretime("s")) == before
    assert redis.xreadgroup("g", "c", {"s": ">"}) == [[b"s", [(b"2-1", {b"f": b"w"})]]]


def test_a_refused_form_comes_back_filled_in(tab):
    browser = tab.browser
    tab.redis.zadd("z", {"taken": 1})
    page, new = tab.page(b"z"), browser.get(tab.path + "/new")
    for start, button, typed, status, at_fault in [
        (page, "Add member", {"name": "mine", "value": "high"}, 422, "value"),
        (page, "Add member", {"name": "taken", "value": "2"}, 409, "name"),
        (page, "Set expiry", {"ttl": "soon"}, 422, "ttl"),
        (page, "Set expiry", {"ttl": "0"}, 422, "ttl"),
        (new, "Create key", {"key": "z", "value": HOSTILE.decode()}, 409, "key"),
        (new, "Create key", {"key": "k", "db": "9999"}, 422, "db"),
        (new, "Create key", {"key": "k", "value": r"\q", "format": "escaped"}, 422, "value"),
    ]:
        refused = browser.press(start, button, **typed)
        assert (refused.status, refused.invalid) == (status, [at_fault]), typed
        assert typed.items() <= refused.form(button)[1].items()
    assert browser.press(page, "Set expiry", ttl="1h", csrf="wrong").status == 403
    assert browser.get(tab.path + "?db=9999").invalid == ["db"]
    assert (tab.redis.keys(), tab.redis.ttl("z"), tab.redis.zscore("z", "taken")) == ([b"z"], -1, 1)


def test_a_concurrent_change_is_not_overwritten_silently(tab):
    browser, redis = tab.browser, tab.redis
    redis.set("k", "first")
    page = tab.page(b"k")
    redis.set("k", "theirs")
    refused = browser.press(page, "Save", value="mine")
    assert (refused.status, refused.invalid, redis.get("k")) == (409, ["value"], b"theirs")
    assert "theirs" in refused.text
    assert browser.press(refused, "Save").message() == "Value saved."
    assert redis.get("k") == b"mine"

    redis.delete("k")
    gone = browser.press(page, "Save", value="mine")
    assert (gone.status, gone.form("Save")[1]["value"], redis.exists("k")) == (404, "mine", 0)

    redis.rpush("list", "a", "b")
    question = browser.follow(tab.page(b"list"), "Remove")
    redis.lpop("list")
    assert browser.press(question, "Remove element").status == 409
    assert redis.lrange("list", 0, -1) == [b"b"]


def test_a_busy_key_can_be_expired_and_extended(tab):
    tab.redis.rpush("queue", "x")
    stop = threading.Event()

    def write():
        while not stop.is_set():
            tab.redis.lset("queue", 0, "x")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        assert tab.edit("add", "queue", value="y")[0] == 200
        assert tab.edit("expire", "queue", ttl="1d")[0] == 200
    finally:
        stop.set()
        writer.join()
    assert tab.redis.lrange("queue", 0, -1) == [b"x", b"y"]


def test_a_full_service_can_be_cleaned_up(tab):
    service = tab.console.service(tab.id)
    tab.redis.hset("h", mapping={"a": "1", "b": "2"})
    info = tab.redis.info("memory")

    def limit(size, policy):
        service.command("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", size)

    limit(1, "noeviction")
    try:
        assert tab.edit("add", "h", name="c", value="3")[0] == 409
        question = tab.browser.follow(tab.page(b"h"), "Remove")
        assert tab.browser.press(question, "Remove field").status == 200
        assert tab.edit("expire", "h", ttl="1h")[0] == 200
        assert tab.edit("delete", "h")[1]["exists"] is False
    finally:
        limit(info["maxmemory"], info["maxmemory_policy"])


def test_a_large_value_is_edited_in_parts(tab):
    value = "€".encode() * 10_000
    tab.redis.set("k", value)
    second = tab.browser.follow(tab.page(b"k"), "Next part")
    assert second.form("Save")[1]["value"] == "€" * 2730
    assert tab.browser.press(second, "Save", value="-").message() == "Value saved."
    assert tab.redis.get("k") == value[:8190] + b"-" + value[16380:]

    tab.redis.hset("h", "f", value)
    part = tab.read("key", key="h")[1]["elements"][0]["value"]
    assert (part["length"], part["total"]) == (4095, 30_000)
    change = {"name": "f", "value": "-", "version": part["version"]}
    assert tab.edit("update", "h", **change)[0] == 409
    assert tab.edit("update", "h", **change, offset=0, length=4095)[0] == 200
    assert tab.redis.hget("h", "f") == b"-" + value[4095:]

    tab.redis.setrange("huge", 8 << 20, "x")
    page = tab.page(b"huge")
    assert "cannot be edited here" in page.text and "<textarea" not in page.text


def test_paging_returns_everything_once(tab):
    names = [f"n:{n}" for n in range(600)]
    redis = tab.console.service(tab.id).client(db=3)
    with redis.pipeline() as batch:
        batch.mset(dict.fromkeys(names, "")).hset("hash", mapping=dict.fromkeys(names, ""))
        batch.sadd("set", *names).zadd("zset", dict.fromkeys(names, 1)).rpush("list", *names)
        for n in range(600):
            batch.xadd("stream", {"f": "v"}, f"1-{n}")
        batch.execute()

    def listed(route, member, **query):
        pages = list(tab.pages(route, member, db=3, **query))
        assert max(map(len, pages)) <= 200
        return sorted(item["name"] for page in pages for item in page)

    assert listed("keys", "keys", pattern="n:*") == sorted(names)
    assert listed("keys", "keys", pattern="n:7") == ["n:7"]
    for key in ("hash", "set", "zset"):
        assert listed("key", "elements", key=key) == sorted(names)
        assert listed("key", "elements", key=key, pattern="n:44?") == names[440:450]
    assert listed("key", "elements", key="list") == sorted(map(str, range(600)))
    assert listed("key", "elements", key="stream") == sorted(f"1-{n}" for n in range(600))
    databases = [{"db": 3, "keys": 605}]
    assert tab.read("keys")[1] == {"keys": [], "cursor": None, "databases": databases}
    first = tab.browser.get(tab.path + "?db=3&key=list")
    assert "n:100<" not in first.text and "n:100<" in tab.browser.follow(first, "Next page").text


def test_memory_is_sampled_by_prefix(tab):
    tab.redis.mset({f"small:{n % 2}:{n}": "x" for n in range(5000)})
    tab.redis.set(HOSTILE + b":big", "x" * 1_000_000)
    report = tab.read("memory", time_limit_ms=10_000)[1]
    assert (report["complete"], report["keys_sampled"]) == (True, 5001)
    assert report["largest"][0]["memory_bytes"] == tab.redis.memory_usage(HOSTILE + b":big")
    groups = [(group["prefix"], group["usage"]["keys"]) for group in report["prefixes"]]
    assert groups == [(HOSTILE.decode() + ":", 1), ("small:", 5000)]

    partial = tab.read("memory", time_limit_ms=1)[1]
    assert not partial["complete"] and partial["keys_sampled"] < partial["keys_total"] == 5001
    assert abs(sum(group["usage"]["keys"] for group in partial["prefixes"]) - 5001) <= 1

    page = tab.browser.follow(tab.browser.get(tab.path + "/memory?long=yes"), "small:")
    assert "small:0:" in page.text and "2,500" in page.text and "5,001 keys" in page.text


def test_a_document_is_created_and_edited_by_path(tab):
    browser = tab.browser
    text = '{"z":[1.0,9007199254740993],"a":"\u202e\\r\\n"}'
    form = browser.follow(browser.get(tab.path + "/new"), "JSON")
    refused = browser.press(form, "Create key", key="doc", ttl="1h", value="{")
    assert (refused.status, refused.invalid) == (422, ["value"])
    root = browser.press(refused, "Create key", value=text)
    assert root.form("Save")[1]["value"].startswith('{\n  "z": [\n    1.0,\n')
    assert "\u202e" not in root.text
    assert browser.press(root, "Save").message() == "Value saved."
    assert tab.document("doc") == text

    array = browser.press(browser.follow(root, "Open"), "Add element", value="null")
    element = browser.press(browser.follow(array, "Open"), "Save", value="2")
    assert element.form("Show")[1]["element"] == "$.z[0]"
    browser.press(browser.follow(browser.follow(element, "Up"), "Remove"), "Remove value")
    assert browser.press(root, "Add member", new_name="a", value="1").invalid == ["new_name"]
    browser.press(root, "Add member", new_name="b", value="{}")
    assert tab.document("doc") == '{"z":[9007199254740993,null],"a":"\u202e\\r\\n","b":{}}'
    assert 3000 < tab.redis.ttl("doc") <= 3600

    for path, status in (("$.missing", 404), ("$.*", 422), ("$[", 422), ("z", 422)):
        assert tab.edit("update", "doc", name=path, value="0")[0] == status
        assert tab.edit("remove", "doc", name=path)[0] == status
        assert browser.get(f"{tab.path}/edit?key=doc&element={path}").invalid == ["element"]
    assert tab.edit("remove", "doc")[0] == 422


def test_any_name_works_as_a_json_member(tab):
    names = ["", "*", "a.b", "0", "\\", "'\"]", "\0\r\n\u202e😀", HOSTILE.decode()]
    tab.set_document("doc", {})
    for name in names:
        assert tab.edit("add", "doc", new_name=name, value=json.dumps(name))[0] == 200
    assert list(json.loads(tab.document("doc"))) == names
    assert tab.page(b"doc").status == 200

    for child in tab.read("key", key="doc")[1]["json"]["children"]:
        assert json.loads(child["value"]) == child["name"]
        assert tab.edit("remove", "doc", name=child["path"])[0] == 200
    assert tab.document("doc") == "{}"


def test_only_a_change_at_the_edited_path_is_a_conflict(tab):
    browser = tab.browser
    tab.set_document("doc", {"a": 1, "list": [1]})
    member = browser.get(tab.path + "/edit?key=doc&element=$.a")
    element = browser.get(tab.path + "/edit?key=doc&element=$.list[0]")
    question = browser.get(tab.path + "/delete?key=doc&element=$.list[0]")
    tab.set_document("doc", [0, 1], "$.list")

    assert browser.press(member, "Save", value="2").status == 200
    refused = browser.press(member, "Save", value="3")
    assert (refused.status, browser.press(refused, "Save").status) == (409, 200)
    assert browser.press(browser.press(element, "Save", value="9"), "Save").status == 409
    assert browser.press(question, "Remove value").status == 409
    assert tab.document("doc") == '{"a":3,"list":[0,1]}'


def test_a_huge_document_is_browsed_in_parts(tab):
    browser = tab.browser
    tab.set_document("doc", {"huge": "x" * (9 << 20), "list": list(range(2000))})
    root = tab.page(b"doc")
    assert "cannot be shown" in root.text and len(root.text) < 20_000

    array = browser.get(tab.path + "/edit?key=doc&element=$.list")
    assert "Open 100" not in array.text and "Open 100" in browser.follow(array, "Next page").text
    last = browser.follow(array, "Next part")
    browser.press(last, "Save", value=last.form("Save")[1]["value"].replace("1999", "-1"))
    browser.press(browser.follow(root, "Remove"), "Remove value")
    assert json.loads(tab.document("doc")) == {"list": [*range(1999), -1]}


def test_keys_are_filtered_by_type(tab):
    tab.redis.mset({f"n:{n}": "" for n in range(300)})
    tab.set_document("json", [1])
    tab.redis.execute_command("BF.ADD bloom item")
    for kind in ("json", "bloom"):
        [key] = [key for page in tab.pages("keys", "keys", kind=kind) for key in page]
        assert key["name"] == key["kind"] == kind and key["length"] > 0
    assert tab.read("keys", pattern="json", kind="string")[1]["keys"] == []
    assert "type=string" in tab.browser.get(tab.path + "?type=string").link("Next page")


def test_a_bloom_filter_is_described_and_checked(tab):
    tab.redis.execute_command("BF.INSERT", "b", "CAPACITY", 500, "ITEMS", HOSTILE)
    found = tab.read("key", key="b", element_hex=HOSTILE.hex())[1]["bloom"]
    assert found == {"capacity": 500, "layers": 1, "expansion": 2, "may_contain": True}

    action, fields = tab.page(b"b").form("Check")
    for item, result in ((HOSTILE, "probably added"), ("other", "never added")):
        page = tab.browser.get(f"{action}?{urlencode({**fields, 'element': item})}")
        assert result in page.text
    assert tab.edit("remove", "b", name="other")[0] == 422
    tab.browser.press(tab.browser.follow(page, "Delete key"), "Delete key")
    assert not tab.redis.exists("b")


def test_an_index_is_described_queried_and_dropped(tab):
    browser, redis = tab.browser, tab.redis
    redis.execute_command("FT.CREATE", HOSTILE, *"PREFIX 1 p: SCHEMA n AS price NUMERIC".split())
    with redis.pipeline() as batch:
        for n in [*range(150), "wrong"]:
            batch.hset(f"p:{n}", "n", n)
        batch.execute()
    wait_for("the build", lambda: tab.read("indexes")[1][0]["build_progress"] is None)

    [index] = tab.read("indexes")[1]
    assert (index["prefixes"], index["documents"], index["failures"]) == (["p:"], 150, 1)
    assert index["fields"] == [{"name": "price", "source": "n", "kind": "NUMERIC", "options": []}]
    assert index["last_failure"]["key"] == "p:wrong" and index["memory_bytes"] > 0
    assert tab.read("indexes", db=1) == (200, [])
    pages = tab.pages("index/search", "keys", index=HOSTILE, query="@price:[10 +inf]")
    assert sorted(int(key["name"][2:]) for page in pages for key in page) == list(range(10, 150))

    link = browser.follow(browser.get(tab.path), "Indexes").link(HOSTILE.decode())
    assert "50 of 150 matching" in browser.follow(browser.get(link + "&query="), "Next page").text
    assert "Add field" in browser.follow(browser.get(link + "&query=@price:[7+7]"), "p:7").text
    refused = browser.get(link + "&query=@price:[")
    assert (refused.status, refused.invalid) == (422, ["query"])

    question = browser.follow(refused, "Drop index")
    assert browser.press(question, "Drop index", csrf="wrong").status == 403
    assert browser.press(question, "Drop index").message() == "Index dropped."
    assert (tab.read("indexes")[1], redis.dbsize()) == ([], 151)
    assert "index dropped in database 0" in [event["text"] for event in tab.console.events(tab.id)]

    redis.execute_command("FT.CREATE other ON JSON SCHEMA $.n NUMERIC")
    assert tab.read("indexes")[1][0]["kind"] == "json"
    for status in (204, 404):
        assert tab.console.api("DELETE", tab.path + "/index?index=other")[0] == status


def test_the_settings_that_search_libraries_need(tab):
    def change(**settings):
        return tab.console.api("PATCH", f"/services/{tab.id}/settings", {"settings": settings})

    def refused(*command):
        with pytest.raises(NoPermissionError):
            tab.redis.execute_command(*command)

    refused("COMMAND INFO", "json.set")
    assert tab.redis.info("server")["redis_version"] == "7.4.0"
    assert change(allowed_subcommands="CONFIG GET")[0] == 422
    assert {change(search_timeout=ms)[0] for ms in ("0", "5001")} == {422}
    assert {change(reported_version=v)[0] for v in ("8", "7.4.0.1", "7.4.0\r\na:b")} == {422}

    _, listed = change(
        allowed_subcommands="COMMAND|INFO", reported_version="8.0.1", search_timeout="2s"
    )
    values = {setting["name"]: setting["value"] for setting in listed}
    assert values["search-timeout"] == "2000"
    assert tab.redis.info("server")["redis_version"] == "8.0.1"
    assert "b'8.0.1'" in str(tab.redis.execute_command("HELLO"))

    for added in (" json.del", ""):
        assert change(restricted_commands=values["restricted-commands"] + added)[0] == 200
        assert "json.set" in str(tab.redis.execute_command("COMMAND INFO", "json.set"))
    refused("COMMAND COUNT")

    change(allowed_subcommands="", reported_version="7.4.0", search_timeout="500")
    refused("COMMAND INFO", "json.set")


def test_presets_cover_documents_filters_and_indexes(tab):
    writes = ["JSON.SET doc $ 1", "BF.ADD b item", "FT.CREATE i SCHEMA n NUMERIC"]
    reads = ["JSON.GET doc", "BF.EXISTS b item", "FT.SEARCH i *", "FT._LIST", "MODULE LIST"]
    for preset, allowed, denied in (
        ("no-dangerous", writes + reads, ["MODULE UNLOAD search", "FT.DROPINDEX i DD"]),
        ("read-only", reads, [*writes, "FT.DROPINDEX i"]),
    ):
        request = {"name": preset, "preset": preset}
        user = tab.console.api("POST", f"/services/{tab.id}/users", request)[1]
        client = tab.console.service(tab.id).client(username=preset, password=user["password"])
        for command in allowed:
            assert client.execute_command(command), command
        for command in denied:
            with pytest.raises(NoPermissionError):
                client.execute_command(command)


def test_sentinel_clients_of_any_user_can_verify_the_role(tab):
    service = tab.console.service(tab.id)
    service.command("CONFIG", "SET", "sentinel", "yes")
    limited = {"permissions": {"keys": ["a"], "allow": ["role"]}}
    for number, access in enumerate([{"preset": "no-dangerous"}, {"preset": "read-only"}, limited]):
        name = f"verifier{number}"
        user = tab.console.api("POST", f"/services/{tab.id}/users", {"name": name, **access})[1]
        assert service.client(username=name, password=user["password"]).role()[0] == b"master"
    service.command("CONFIG", "SET", "sentinel", "no")


def test_viewers_see_no_data_even_in_events(tab):
    console = tab.console
    status, _ = tab.edit("create", "secret-key", kind="hash", name="secret-f", value="secret-v")
    assert status == 200
    event = next(e for e in console.events(tab.id) if e["kind"] == "data")
    assert event["text"] == "key created in database 0 (hash)"
    assert "secret-" not in json.dumps(console.events(tab.id)) + console.log.read_text()

    member = console.api("POST", "/members", {"name": "vera", "role": "viewer"})[1]
    viewer = Browser(console, "vera", member["password"])
    query = "?key=secret-key&element=secret-f"
    tab.redis.execute_command("FT.CREATE secret-index SCHEMA secret-f TEXT")
    index = "?index=secret-index"
    index_pages = ("/indexes", "/index" + index, "/index/drop" + index)
    for path in ("", query, "/new", "/edit" + query, "/delete" + query, "/memory", *index_pages):
        page = viewer.get(tab.path + path)
        assert page.status == 403 and "secret-" not in page.text, path
    body = urlencode({"csrf": page.form("Sign out")[1]["csrf"], "action": "delete"})
    assert viewer.send("POST", tab.path + "/edit?key=secret-key", body).status == 403
    assert viewer.send("POST", tab.path + "/index/drop" + index, body).status == 403

    token = console.api("POST", "/tokens", {"name": "vera", "role": "viewer"})[1]["secret"]
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    for route in ("/keys", "/key" + query, "/memory", "/indexes", "/index/search" + index):
        assert viewer.send("GET", f"/api/v1{tab.path}{route}", None, headers).status == 403
    body = json.dumps({"action": "delete", "key": "secret-key"})
    assert viewer.send("POST", f"/api/v1{tab.path}/edit", body, headers).status == 403
    assert viewer.send("DELETE", f"/api/v1{tab.path}/index{index}", None, headers).status == 403
    assert tab.redis.exists("secret-key")
