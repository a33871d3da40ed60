"""The web console in Chromium, by clicks and keys, and an audit of every page.

The tests share a console and a browser. With PONTOON_SCREENSHOTS=DIR, the audit saves a picture of
each page, at a desktop's and a phone's width, in light and in dark mode.
"""

import contextlib
import itertools
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.parse
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import redis
from selenium.webdriver import ActionChains, Keys

from chromium import DESKTOP, PHONE, Browser, node_modules
from harness import REPOSITORY, Console, wait_for
from ports import free_port
from shards import unavailable_archive
from suspension import suspend

pytestmark = [
    pytest.mark.browser,
    pytest.mark.heavy,
    # Only one test waits for a failover, and it does not measure the time.
    pytest.mark.long_lease,
    pytest.mark.downloads(install=node_modules),
    pytest.mark.step(name="browser"),
]

# Markup that escapes from text and from attributes. It has no space at which a line could break.
HOSTILE = "'\"></textarea></title><img/src=x/onerror=alert(1)>&amp;"
SCREENSHOTS = os.environ.get("PONTOON_SCREENSHOTS")
LOOKS = list(itertools.product((DESKTOP, PHONE), ("light", "dark")))
SHORT_AUDIT = {"new", "overview", "refused-form"}
# The pixels between a new certificate's two texts and their buttons.
DISTANCES_TO_COPY_BUTTONS = """
return ["certificate", "private-key"].map(id => {
  const pre = document.getElementById(id);
  const text = pre.getBoundingClientRect();
  const button = pre.nextElementSibling.getBoundingClientRect();
  const gaps = [button.left - text.right, button.top - text.bottom, text.top - button.bottom];
  return Math.max(...gaps);
})"""
# Prices are shown only for regions that are not local. No test creates a service in these.
DOCKER_HOSTS = 'image = "pontoon"\n[[engine]]\nname = "a"\nurl = "unix://{}"\naddress = "127.0.0.1"'
DOCKER_REGIONS = """
[[cloud]]
id = "own"
name = "Our own"
[[cloud.region]]
id = "east"
name = "East"
engines = "{0}"
[[cloud.region]]
id = "west"
name = "West"
engines = "{0}"
prices = {{ premium = "$99 / month" }}
"""


@pytest.fixture(scope="module")
def console(tmp_path_factory):
    top = tmp_path_factory.mktemp("browser")
    hosts, catalog = top / "engines.toml", top / "catalog.toml"
    hosts.write_text(DOCKER_HOSTS.format(top / "docker.sock"))
    default = (REPOSITORY / "src/console/catalog.toml").read_text()
    catalog.write_text(default + DOCKER_REGIONS.format(hosts))
    flags = ["--catalog", catalog, "--webhook", f"http://127.0.0.1:{free_port()}/"]
    console = Console(top / "console", flags)
    console.flags += ["--allow-destination", f"127.0.0.1:{console.port}"]
    try:
        console.start()
        yield console
    finally:
        console.stop()


@pytest.fixture(scope="module")
def browser(console, tmp_path_factory):
    browser = Browser(console, tmp_path_factory.mktemp("downloads"))
    with browser.driver:
        yield browser


@pytest.fixture
def me(browser):
    """The browser at the list of services. A script error or a blocked resource fails the test."""
    browser.emulate(DESKTOP, "light")
    browser.sign_in()
    yield browser
    assert browser.errors() == []


@pytest.fixture(scope="module")
def premium(browser):
    """The ID of a service that several tests use."""
    browser.sign_in()
    return create(browser, "sessions", "premium")


def create(me, name, tier):
    """Creates a service, writes to it with redis-cli, and returns its ID."""
    me.follow("Services", "Create a service")
    me.fill("#name", name)
    me.click(f"[name=tier][value={tier}]")
    me.follow("Create")
    me.sees(f"{name} was created.", "[role=status].success")
    me.sees_status("running")
    command = ["redis-cli", "--cacert", download_ca(me), "-u", me.copy("URI"), "SET", "tier", tier]
    assert subprocess.check_output(command, text=True, timeout=60) == "OK\n"
    assert connect(me).get("tier") == tier.encode()
    return me.path.removeprefix("/services/")


def download_ca(me):
    file = me.downloads / me.attribute("a[download]", "download")
    if not file.exists():
        me.press("Download CA certificate")
    wait_for("the download", lambda: "END CERTIFICATE" in file.read_text())
    return file


def connect(me):
    """A client that uses only what the Overview offers."""
    return redis.Redis.from_url(me.copy("URI"), ssl_ca_certs=download_ca(me), socket_timeout=60)


def power_off(console, *paths):
    """Idle services would take much of the CPU time that the console needs for later tests."""
    for path in paths:
        assert console.api("PATCH", path, {"power": "off"})[0] == 200


def test_sizes_and_prices_follow_the_tier_and_the_region(me):
    me.follow("Create a service")
    me.click("[name=tier][value=premium]")
    assert "$" not in me.text()
    me.choose("#cloud", "own")
    assert me.attribute("#place", "value") == "own/east"
    for place, price in (("own/east", "$90"), ("own/west", "$99"), ("own/east", "$90")):
        me.choose("#place", place)
        shown = me.text(".size:has([value=premium])")
        assert shown.count("$") == 1 and f"{price} / month" in shown

    me.click("[name=plan][value=premium-4]")
    me.click("[name=tier][value=business]")
    me.type(Keys.ARROW_LEFT)
    assert me.attribute("[name=plan]:checked", "value") == "startup-4"
    assert "Startup-16" in me.text() and "Premium-16" not in me.text()


def test_the_examples_run_as_pasted(me, console, premium):
    me.follow("sessions")
    if SCREENSHOTS:
        me.save_screenshot(Path(SCREENSHOTS, "readme.png"), DESKTOP, "light")
    password = console.service(premium).status()["password"]
    assert password not in me.text() and me.copy("Password") == password
    assert download_ca(me).name == f"sessions-{premium}-ca.pem"

    environment = {**os.environ, "NODE_PATH": str(node_modules())}
    for name, interpreter, reply in (
        ("Python", [sys.executable], "True\n"),
        ("Node.js", ["node"], "PONG\n"),
        ("redis-cli", ["sh"], "PONG\n"),
    ):
        me.press(name)
        options = {"cwd": me.downloads, "env": environment, "text": True, "timeout": 60}
        pasted = me.copy(f"the {name} example")
        assert subprocess.check_output(interpreter, input=pasted, **options) == reply, name


def test_the_password_is_read_only_when_it_is_shown_or_copied(me, console, premium):
    password = console.service(premium).status()["password"]

    def reads():
        return len(console.api("GET", f"/events?service={premium}&kind=password-read")[1])

    # Each session's reads are recorded separately.
    me.follow("Sign out")
    me.sign_in()
    before = reads()
    me.follow("sessions")
    assert me.copy("User") == "default"
    assert password not in me.driver.page_source and reads() == before

    assert password in me.copy("URI")
    assert password not in me.driver.page_source and reads() == before + 1

    me.press("Show password")
    me.sees(password, ".connection")
    me.press("Hide password")
    assert password not in me.driver.page_source


def test_a_failover_is_shown_without_a_reload_and_marked_in_the_charts(me, console, premium):
    me.follow("sessions")
    me.script("window.isSameDocument = true")
    service = console.service(premium)
    old = service.primary()

    # If the supervisor restarted the node at once, the node could win the election.
    supervisor = int((service.dir / "lock").read_text())
    suspend(supervisor)
    try:
        os.kill(old["pid"], signal.SIGKILL)
        me.sees("was promoted to primary", "#events")
    finally:
        os.kill(supervisor, signal.SIGCONT)
    console.wait_running(premium)
    me.sees_status("running")

    def shows_new_primary():
        new = service.primary()["id"]
        label = me.attribute("svg.cluster", "aria-label")
        return new != old["id"] and f"Clients connect to node {new}, the primary" in label

    me.retry("the diagram", shows_new_primary)
    assert me.script("return window.isSameDocument")

    me.follow("Metrics")
    me.sees("failover", "#primary-changes")
    plot, when = "#chart-memory .plot", "#chart-memory .when"
    me.with_element(plot, lambda e: ActionChains(me.driver).move_to_element(e).perform())
    me.sees("UTC", when)
    me.with_element(plot, lambda element: element.send_keys(Keys.END))

    def steps_back_to_a_value():
        me.type(Keys.ARROW_LEFT if "no data" in me.text("#chart-memory") else Keys.ARROW_RIGHT)
        return "MiB" in me.attribute(plot, "aria-valuetext")

    me.retry("a value at the cursor", steps_back_to_a_value)


def test_a_key_is_edited(me, premium):
    me.follow("sessions")
    client = connect(me)
    client.set(HOSTILE, "old")
    me.follow("Data")
    me.fill("#pattern", "*onerror*")
    me.follow("Search", HOSTILE)
    me.fill("#value", HOSTILE)
    me.follow("Save")
    me.sees("Value saved.", "[role=status].success")
    assert client.get(HOSTILE).decode() == me.attribute("#value", "value") == HOSTILE

    me.fill("#ttl", "1h")
    me.follow("Set expiry")
    assert 3000 < client.ttl(HOSTILE) <= 3600
    me.follow("Delete key")
    assert client.exists(HOSTILE)
    me.follow("Delete key")
    assert not client.exists(HOSTILE)


@pytest.mark.parametrize("step", [1, pytest.param(60, marks=pytest.mark.long)])
def test_a_past_second_or_minute_is_forked_and_restored(me, step):
    name = f"history {step}"
    service_id = create(me, name, "startup")
    client = connect(me)
    me.follow("Backups", "Back up now")
    me.sees("The backup was taken", ".job")

    client.set("k", "x")
    moment = (int(time.time()) + 1) // step * step + step
    before, after, numbers = {b"k"}, set(), itertools.count()

    def write():
        key, started = b"k%d" % next(numbers), time.time()
        client.set(key, "x")
        if time.time() < moment - 0.05:
            before.add(key)
        elif started > moment + 0.05:
            after.add(key)
        return len(after) > 2

    wait_for("writes on both sides of the moment", write, 120)

    def holds_the_moment():
        held = set(connect(me).keys("k*"))
        return before <= held and not after & held

    utc = datetime.fromtimestamp(moment, UTC)
    me.fill("#fork-name", f"{name} as it was")
    me.fill("#fork-time", f"{utc:%Y-%m-%d %H:%M:%S}")
    me.follow("Fork", "Services", f"{name} as it was")
    me.sees_status("running")
    assert holds_the_moment()
    power_off(me.console, me.path)

    me.follow("Services", name, "Backups")
    local = utc + timedelta(hours=2)
    me.choose("#restore-zone", "UTC+02:00")
    me.fill("#restore-at", f"{local:%m%d%Y}", Keys.TAB, f"{local:%I%M%S%p}")
    me.follow("Restore")
    me.sees(f"All writes after {utc:%Y-%m-%d %H:%M:%S} UTC are discarded", ".confirm")
    assert client.exists(*after) == len(after)
    me.fill("#confirm", name)
    me.follow("Restore service")
    me.sees(f"Restore to {utc:%Y-%m-%dT%H:%M:%S}", ".job")
    me.follow("Overview")

    def is_done():
        return not me.console.api("GET", f"/services/{service_id}")[1]["service"]["restore"]

    wait_for("the restore", is_done, 120)
    me.sees_status("running")
    assert holds_the_moment()
    power_off(me.console, me.path)


def check_layout(me, name):
    for width, scheme in ((PHONE, "dark"), (DESKTOP, "light")):
        if SCREENSHOTS:
            me.save_screenshot(Path(SCREENSHOTS, f"{name}-{width}-{scheme}.png"), width, scheme)
        me.emulate(width, scheme)
        assert me.width() <= width, name


def test_a_service_gets_shards_and_is_forked_with_the_slider(me, console):
    service_id = console.create("startup", "growing")
    path, service = f"/services/{service_id}", console.service(service_id)
    assert console.api("POST", path + "/backups", {"base": True})[0] == 200
    start_ms = console.api("GET", path + "/recovery-window")[1]["from_ms"]
    wait_for("the window's first second", lambda: time.time() > start_ms / 1000 + 1.5)
    service.client().mset({f"key:{number}": "x" for number in range(900)})

    with unavailable_archive(console):
        request = {"shards": 2, "observe_seconds": 0}
        assert console.api("POST", path + "/reshard", request)[0] == 200
        me.go(path)
        me.retry("the copy", lambda: float(me.attribute("progress", "value")) > 50, 120)
        me.sees("16384 (8192 planned)", "#shard-0")
        me.sees("Keys\n900\n", "#summary")
        check_layout(me, "resharding")
    me.sees_status("running")
    me.retry("the progress bar to disappear", lambda: me.text(".resharding") == "")

    me.follow("Metrics")
    assert me.text("[aria-label=Shard] [aria-current]") == "All shards"
    check_layout(me, "sharded-metrics")
    me.follow("Shard 0", "1 day")
    assert me.text("[aria-label=Shard] [aria-current]") == "Shard 0"

    me.follow("Backups")
    me.sees("Recovery window")
    me.with_element("#point-position", lambda slider: slider.send_keys(Keys.HOME))
    assert me.errors() == []
    check_layout(me, "sharded-backups")
    me.fill("#fork-name", "before its keys")
    me.follow("Fork")
    me.sees("before its keys", "main")
    me.follow("Services", "before its keys")
    me.sees_status("running")
    assert connect(me).dbsize() == 0 and me.text("#shards") == ""
    power_off(console, me.path, path)


def test_a_service_is_resized_deleted_and_undeleted(me, console):
    service_id = create(me, "carts", "hobbyist")
    client = connect(me)
    small = client.info("memory")["maxmemory"]

    me.follow("Resize")
    me.click("[name=tier][value=startup]")
    me.click("[name=plan][value=startup-2]")
    me.follow("Change plan")
    me.sees("Change to the plan Startup-2", ".job")
    wait_for("more memory", lambda: client.info("memory")["maxmemory"] // small == 8, 120)
    me.sees_status("running")
    client.set("last", "write")

    me.follow("Delete")
    me.fill("#confirm", "something else")
    me.follow("Delete service")
    me.sees("nothing was deleted", ".field-error")
    console.wait_running(service_id)
    me.fill("#confirm", "carts")
    me.follow("Delete service")
    me.sees("carts", "#deleted")
    me.retry("the list without the service", lambda: "carts" not in me.text("#now"))
    assert console.api("GET", f"/services/{service_id}")[0] == 404

    me.follow("Restore carts", "Restore service", "Services", "carts")
    me.sees_status("running")
    assert "Startup-2" in me.text("#summary")
    assert connect(me).get("last") == b"write"
    power_off(console, me.path)


def test_a_service_is_restricted_renamed_and_powered_off_and_on(me, console):
    service = console.service(create(me, "reports", "business"))
    context = ssl.create_default_context(cafile=service.status()["ca"])
    ports = [service.port(node) for node in (None, service.primary(), service.standby())]

    def responds(connection):
        try:
            connection.sendall(b"PING\r\n")
            return bool(connection.recv(100))
        except (ConnectionError, ssl.SSLError):
            return False

    with contextlib.ExitStack() as stack:

        def connect_from(source, port):
            plain = socket.create_connection(("127.0.0.1", port), 60, (source, 0))
            tls = stack.enter_context(context.wrap_socket(plain, server_hostname="localhost"))
            assert responds(tls)
            return tls

        kept = [connect_from("127.0.0.1", port) for port in ports]
        excluded = [connect_from("127.0.0.2", port) for port in ports]
        me.follow("Advanced settings")
        me.fill("#allow-list", "127.0.0.1")
        me.follow("Save changes")
        me.sees("Saved. IP allow-list: 127.0.0.1.", "[role=status].success")
        wait_for("the disconnects", lambda: not any(map(responds, excluded)), 20)
        for port in ports:
            with pytest.raises((OSError, AssertionError)):
                connect_from("127.0.0.2", port)

        me.fill("#allow-list", "192.0.2.1")
        me.follow("Save changes")
        me.sees("is not on the new allow-list", ".field-error")
        me.sees("Apply even though it blocks my own address")
        assert all(map(responds, kept))

    me.fill("#allow-list", "127.0.0.1")
    me.fill("#service-name", "invoices")
    me.navigate(me.type, Keys.ENTER)
    me.sees("invoices", "h1")
    me.follow("Overview", "Power off")
    me.sees("All clients are disconnected", ".confirm")
    assert service.client().ping()
    me.follow("Power off")
    me.sees_status("off")
    me.follow("Power on")
    me.sees_status("running")

    power_off(console, f"/services/{service.dir.name}")
    wait_for("the stop", lambda: not service.status()["running"])


@pytest.mark.parametrize("fault", ["stops", pytest.param("hangs", marks=pytest.mark.long)])
def test_a_page_that_has_lost_its_console_says_so(me, console, premium, fault):
    me.follow("sessions")
    me.sees_status("running")
    console.process.send_signal(signal.SIGTERM if fault == "stops" else signal.SIGSTOP)
    try:
        me.sees("lost its connection to the console", "main", 30)
        me.sees_status("unknown")
    finally:
        if fault == "stops":
            status = console.process.wait(30)
            console.start()
            assert status == 0
        else:
            console.process.send_signal(signal.SIGCONT)
    me.sees_status("running")
    assert "lost its connection" not in me.text("main")
    assert [error for error in me.errors() if "net::ERR_" not in error] == []


def fill_with_hostile_text(console, service_id):
    """Puts HOSTILE wherever a user's text can go. Returns a token's and a deleted service's ID."""
    path, service = f"/services/{service_id}", console.service(service_id)
    deleted = console.create("hobbyist", HOSTILE)
    console.api("DELETE", f"/services/{deleted}")
    assert console.api("PATCH", path, {"name": HOSTILE})[0] == 200
    assert console.api("POST", path + "/users", {"name": "app", "preset": "all"})[0] == 201
    assert console.api("POST", "/members", {"name": "ada", "role": "viewer"})[0] == 201
    assert console.api("POST", "/invitations", {"name": "i" * 64, "role": "viewer"})[0] == 201
    token = console.api("POST", "/tokens", {"name": HOSTILE, "role": "viewer"})[1]["token"]
    client = service.client()
    client.set(HOSTILE, HOSTILE)
    client.hset(f"{HOSTILE}:hash", HOSTILE, HOSTILE)
    client.xadd("stream", {HOSTILE: HOSTILE})
    document = {HOSTILE: [HOSTILE], "price": 19.5, "sizes": [41, 42]}
    client.execute_command("JSON.SET", "json", "$", json.dumps(document))
    client.execute_command("BF.ADD", "bloom", HOSTILE)
    schema = ["SCHEMA", HOSTILE, "AS", "title", "TEXT", "price", "NUMERIC", "SORTABLE"]
    client.execute_command("FT.CREATE", HOSTILE, "PREFIX", 1, HOSTILE, *schema)
    client.hset(f"{HOSTILE}:unindexed", "price", HOSTILE)
    client.eval("for i = 1, 2e7 do end", 0, HOSTILE)
    wait_for("a backup", lambda: console.api("POST", path + "/backups", {"base": True})[0] == 200)
    wait_for("the deletion", lambda: deleted in str(console.api("GET", "/deleted-services")[1]))
    return token["id"], deleted


@pytest.mark.timeout(900)
def test_every_page_fits_a_phone_is_accessible_and_keeps_text_as_text(
    me, console, premium, pytestconfig
):
    """Without --long, the slow accessibility checks are limited to the pages in SHORT_AUDIT."""
    one, text = f"/services/{premium}", urllib.parse.quote(HOSTILE, safe="")
    token, deleted = fill_with_hostile_text(console, premium)
    problems = []

    def audit(name, hostile_in=None):
        found = [] if me.script("return document.querySelectorAll('h1').length") == 1 else ["h1"]
        if me.script("return document.querySelector('img[src^=x]')"):
            found.append("a user's text became markup")
        if hostile_in and HOSTILE not in me.text(hostile_in):
            found.append(f"a user's text is missing from {hostile_in}")
        for width, scheme in LOOKS if SCREENSHOTS else ():
            me.save_screenshot(Path(SCREENSHOTS, f"{name}-{width}-{scheme}.png"), width, scheme)

        is_thorough = pytestconfig.getoption("--long") or name in SHORT_AUDIT
        # Colors do not depend on the width, so two of the four looks cover both.
        for width, scheme in ((PHONE, "dark"), (DESKTOP, "light")):
            me.emulate(width, scheme)
            if me.width() > width:
                found.append(f"{me.width()} pixels wide on a screen of {width}")
            if is_thorough:
                found += [f"{width}, {scheme}: {why}" for why in me.accessibility_violations()]
        if is_thorough:
            found += [f"no visible focus by keyboard: {e}" for e in me.unreachable_controls()]
        print(name, *found, sep="\n  ", flush=True)
        problems.extend(f"{name}: {problem}" for problem in found)

    with console.service(premium).client(client_name=HOSTILE) as client:
        client.ping()
        for name, path, hostile_in in (
            ("services", "/", "#now"),
            ("new", "/new", None),
            ("events", "/events", "#events"),
            ("members", "/members", "main"),
            ("remove-member", "/members?remove=ada", None),
            ("demote-member", "/members?demote=operator&role=viewer", None),
            ("revoke-token", f"/members?revoke={token}", ".confirm"),
            ("undelete", f"/deleted/{deleted}", "h1"),
            ("not-found", f"/services/{text}", "main"),
            ("overview", one, "h1"),
            ("power-off", one + "/power-off", ".confirm"),
            ("encryption", one + "/encryption", ".confirm"),
            ("delete", one + "/delete", ".confirm"),
            ("metrics", one + "/metrics", "h1"),
            ("thresholds", one + "/alerts", "h1"),
            ("keys", one + "/data", "table"),
            ("string", f"{one}/data?key={text}", "h2"),
            ("hash", f"{one}/data?key={text}:hash", "table"),
            ("field", f"{one}/data/edit?key={text}:hash&element={text}", "h2"),
            ("stream", one + "/data?key=stream", "table"),
            ("json", one + "/data?key=json", "table"),
            ("bloom", f"{one}/data/edit?key=bloom&element={text}", ".data .notice"),
            ("indexes", one + "/data/indexes", "table"),
            ("index", f"{one}/data/index?index={text}&query=*", "table"),
            ("drop-index", f"{one}/data/index/drop?index={text}", ".confirm"),
            ("new-key", one + "/data/new", "h1"),
            ("delete-key", f"{one}/data/delete?key={text}", ".confirm"),
            ("memory", one + "/data/memory", "table"),
            ("prompt", one + "/data/prompt", "h1"),
            ("delete-keys", f"{one}/data/delete-keys?pattern={text}", "h1"),
            ("export", one + "/data/export", "h1"),
            ("hot-keys", one + "/data/hot-keys?seconds=1", "h1"),
            ("users", one + "/users", "h1"),
            ("new-limited-user", one + "/users?new=limited", "h1"),
            ("edit-user", one + "/users?edit=app", "h1"),
            ("user-logins", one + "/users?logins=app", "h1"),
            ("remove-user", one + "/users?remove=app", "h1"),
            ("logs", one + "/logs", "h1"),
            ("slow", one + "/slow", "table"),
            ("clients", one + "/clients", "table"),
            ("settings", one + "/settings", "h1"),
            ("reshard", one + "/shards", "h1"),
            ("backups", one + "/backups", "h1"),
        ):
            me.go(path)
            audit(name, hostile_in)

    # The pages that answer a form.
    me.fill("#restore-time", HOSTILE)
    me.follow("Restore")
    assert me.attribute("#restore-time[aria-invalid=true]", "value") == HOSTILE
    audit("refused-form")
    me.fill("#restore-time", "now")
    me.follow("Restore")
    audit("restore", ".confirm")
    me.follow("Overview", "Resize")
    audit("resize", "h1")
    me.click("[name=tier][value=hobbyist]")
    me.follow("Change plan")
    me.sees("prunes 13 days of backup history", ".confirm")
    audit("downgrade", ".confirm")
    me.go(one + "/data/prompt")
    me.fill("#command", f"GET {json.dumps(HOSTILE)}")
    me.follow("Run")
    me.sees("<img/src=x", "#reply")
    audit("reply")
    me.follow("Delete by pattern")
    me.fill("#pattern", HOSTILE + "*")
    me.follow("Count keys")
    me.sees("Delete 3 keys")
    audit("counted-keys", "dd.bytes")
    me.go(one + "/data/export")
    me.navigate(me.click, "main form button")
    file = wait_for("the download", lambda: next(me.downloads.glob("*.rdb"), None))
    wait_for("its contents", lambda: file.read_bytes().startswith(b"REDIS"))
    audit("download", "h1")
    me.follow("Users", "Add a limited user")
    me.fill("#user-name", "limited")
    me.fill("#keys", HOSTILE)
    me.follow("Create user")
    audit("limited-user", "table")
    me.choose("#check-user", "limited")
    me.fill("#check-command", f"GET {json.dumps(HOSTILE + ':other')}")
    me.follow("Check")
    audit("verdict", "#verdict")
    me.go(one + "/users?logins=app")
    me.fill("#issuer", HOSTILE)
    me.fill("#audience", "cache")
    me.fill("#claims", "sub=web")
    # The nodes do not trust the console's certificate, so they cannot fetch these keys.
    me.fill("#keys-url", f"https://127.0.0.1:{console.port}/keys")
    me.follow("Add token rule")
    me.sees("cannot fetch the keys", ".notice.error")
    audit("unfetched-keys", ".notice.error")
    me.follow("Issue certificate")
    for width in (DESKTOP, PHONE):
        me.emulate(width, "light")
        assert max(me.script(DISTANCES_TO_COPY_BUTTONS)) < 16
    audit("new-certificate")
    me.go(f"/services/{console.create('hobbyist', HOSTILE, shards=2)}")
    me.sees("8192")
    audit("sharded-overview", "h1")
    me.follow("Shards")
    audit("shards", "h1")
    me.go("/alerts")
    me.fill("#name", HOSTILE)
    # The console does not trust its own certificate, so the test fails with a long message.
    me.fill("#url", f"https://127.0.0.1:{console.port}/")
    me.follow("Add destination")
    audit("new-destination", "table")
    me.navigate(me.click, "td.name a")
    me.follow("Send test")
    me.sees("The test failed", ".notice.error")
    audit("destination", "h1")
    me.follow("Alerts", "Send test")
    me.sees("The test failed for 1 of 1 webhook", ".notice.error")
    audit("alerts")
    me.follow("Sign out")
    me.go("/")
    assert me.path == "/sign-in"
    audit("sign-in")
    assert console.api("PATCH", one, {"name": "sessions"})[0] == 200
    assert not problems, "\n".join(problems)
