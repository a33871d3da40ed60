"""The settings form: one save for all fields, refusals, stale tabs, and the API's equivalent."""

import html.parser
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml
from test_pages import HOSTILE, Session

from harness import REPOSITORY, Console, pontoon, wait_for

EVENTS = "notify-keyspace-events"


class Form(html.parser.HTMLParser):
    """The settings form in one browser tab, with the fields that a browser would submit."""

    def __init__(self, session, path, page=None):
        super().__init__()
        self.session, self.path, self.page = session, path, page or session.get(path)
        self.fields, self.errors, self.buttons = {}, {}, 0
        self.select = self.textarea = None
        self.feed(self.page.source.split('<form class="settings"')[1].split("</form>")[0])

    def handle_starttag(self, tag, attributes):
        given = dict(attributes)
        name = given.get("name")
        if tag == "input" and (given["type"] != "checkbox" or "checked" in given):
            self.fields[name] = given["value"]
        elif tag == "textarea":
            self.textarea = name
        elif tag == "select":
            self.select = name
        elif tag == "option" and ("selected" in given or self.select not in self.fields):
            self.fields[self.select] = given["value"]
        elif tag == "button":
            self.buttons += 1
        elif given.get("class") == "field-error":
            message = self.page.find(rf'id="{given["id"]}"[^>]*>([^<]*)')
            self.errors[given["id"].removesuffix("-error")] = message

    def handle_data(self, text):
        if self.textarea:
            self.fields[self.textarea] = text.removeprefix("\n")
            self.textarea = None

    def save(self, typed=None):
        """Submits the form and returns the next one. A value of None clears a check box."""
        sent = {k: v for k, v in (self.fields | (typed or {})).items() if v is not None}
        return Form(self.session, self.path, self.session.post(self.path, **sent))


class Service:
    """One service's settings, reached through the page and the API."""

    def __init__(self, console):
        self.console, self.id = console, console.create("hobbyist")
        self.session, self.path = Session(console), f"/services/{self.id}/settings"

    def open(self):
        return Form(self.session, self.path)

    def values(self):
        return {s["name"]: s["value"] for s in self.console.api("GET", self.path)[1]}

    def stored(self):
        return self.console.api("GET", f"/services/{self.id}")[1]["service"]

    def patch(self, settings, **more):
        return self.console.api("PATCH", self.path, {"settings": settings, **more})

    def set(self, settings):
        assert self.patch(settings)[0] == 200


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    console = Console(tmp_path_factory.mktemp("settings") / "console", ())
    try:
        console.start()
        yield Service(console)
    finally:
        console.stop()


def test_every_setting_reaches_every_surface(service):
    settings = service.console.api("GET", service.path)[1]
    form = service.open()
    command = ["service", "settings", service.id, "--dir", service.console.dir, "--describe"]
    described = pontoon(*command).stdout
    for setting in settings:
        name = setting["name"]
        assert form.fields[f"was.{name}"] == setting["value"]
        assert setting["label"] in form.page.text
        assert f"{setting['label']}: {name}=" in described and setting["about"] in described

    # The API lists only what CONFIG GET returned, so this also compares the server with the Cache.
    crd = yaml.safe_load((REPOSITORY / "cluster/helm/pontoon/crds/caches.yaml").read_text())
    spec = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    fields = {field.lower() for field in spec["properties"]["settings"]["properties"]}
    names = {setting["name"].replace("-", "") for setting in settings}
    assert names - {"allowlist", "clientoutputbufferlimit"} == fields - {"pubsubbufferlimit"}


def test_one_button_saves_what_changed(service):
    before, form = service.values(), service.open()
    assert form.buttons == 1
    assert form.save().page.result == "There were no changes to save."

    general = {"service-name": HOSTILE, "backup-hour": "5", "maintenance-day": "friday"}
    server = {"allow-list": "127.0.0.1 # me\r\n::1", "timeout": " 5 min", "lua-scripting": None}
    other_tab = service.open()
    saved = form.save(general | server)
    assert saved.page.result == (
        f"Saved. Name: {HOSTILE}. Daily full backup (UTC): 05:00. IP allow-list: 127.0.0.1 ::1. "
        "Idle timeout: 300 s. Lua scripts: off. Maintenance day: Friday."
    )
    assert "<img src=x" not in saved.page.source
    changed = {"allow-list": "127.0.0.1 ::1", "timeout": "300", "lua-scripting": "no"}
    assert service.values() == before | changed
    now = service.stored()
    assert (now["name"], now["backup_hour"], now["window"]["day"]) == (HOSTILE, 5, "friday")
    assert other_tab.save(general | server).page.result == "There were no changes to save."


@pytest.mark.parametrize(
    "invalid",
    [
        {"databases": "0", "restricted-commands": "nonsense"},
        {"timeout": HOSTILE, "service-name": "", "search-timeout": "9999"},
        {"subscriber-soft-limit": "lots"},
    ],
)
def test_a_refusal_applies_nothing_and_keeps_everything(service, invalid):
    before = service.values(), service.stored()
    typed = {"lfu-log-factor": "7", "backup-hour": "9", "redirect": "yes", **invalid}
    refused = service.open().save(typed)
    assert (refused.page.status, refused.errors.keys()) == (422, invalid.keys())
    assert typed.items() <= refused.fields.items()
    assert (service.values(), service.stored()) == before


def test_a_stale_tab_overwrites_only_knowingly(service):
    stale = service.open()
    service.open().save({"timeout": "71", "databases": "20", "service-name": "theirs"})
    assert stale.save({"lfu-decay-time": "3"}).page.result == "Saved. Access counter decay: 3 min."

    # A typing error in between does not hide the conflict.
    refused = stale.save({"timeout": "soon", "service-name": "mine"})
    assert "is now theirs" in refused.errors["service-name"]
    refused = refused.save({"timeout": "72"})
    assert refused.page.status == 409 and "is now 71 s" in refused.errors["timeout"]
    assert (service.values()["timeout"], service.stored()["name"]) == ("71", "theirs")

    assert refused.save().page.result == "Saved. Name: mine. Idle timeout: 72 s."
    assert {"timeout": "72", "databases": "20"}.items() <= service.values().items()


def test_check_boxes_and_limits_lose_nothing(service):
    limits = "normal 1 2 3 slave 4 5 6 pubsub {} 1048577 60"
    service.set({EVENTS: "AKnm", "client-output-buffer-limit": limits.format(1 << 25)})
    form = service.open().save({"notify-keyevent": "yes", "subscriber-hard-limit": "64 mb"})
    assert service.values()["client-output-buffer-limit"] == limits.format(1 << 26)
    form.save({"notify-list": None})
    assert set(service.values()[EVENTS]) == set("g$shzxetdKEnm")
    assert "Expired keys" in form.save({"notify-set": None}).errors[EVENTS]


def test_locking_oneself_out_needs_confirmation(service):
    refused = service.open().save({"allow-list": "192.0.2.1", "async-lag-ms": "33"})
    assert refused.page.status == 409 and "blocks my own address" in refused.page.text
    refused.save({"confirm": "yes"})
    assert {"allow-list": "192.0.2.1", "async-lag-ms": "33"}.items() <= service.values().items()

    # The pages of earlier releases post one setting at a time.
    assert service.session.post(service.path, name="allow-list", value="").status == 200
    assert service.values()["allow-list"] == ""


def test_one_of_several_concurrent_saves_wins(service):
    def replace(number):
        return service.patch({"timeout": str(number)}, expected={"Timeout": "1m"})[0]

    service.set({"timeout": "60"})
    with ThreadPoolExecutor(6) as pool:
        statuses = list(pool.map(replace, range(100, 106)))
    assert sorted(statuses) == [200] + [409] * 5
    assert service.values()["timeout"] == str(100 + statuses.index(200))
    assert service.patch({"timeout": "1"}, expected={"databases": "16"})[0] == 422


def test_the_command_line_checks_and_describes(service):
    service.set({"timeout": "60"})
    command = ["service", "settings", service.id, "--dir", service.console.dir, "--set=timeout=90"]
    refused = pontoon(*command, "--expect=timeout=5", check=False)
    assert refused.returncode == 1 and 'is now "60"' in refused.stderr
    listed = pontoon(*command, "--expect=timeout=60", "--describe").stdout
    assert "Connections\n" in listed and "Idle timeout: timeout=90" in listed


def test_a_viewer_reads_but_cannot_save(service):
    member = service.console.api("POST", "/members", {"name": "ada", "role": "viewer"})[1]
    viewer = Session(service.console, "ada", member["password"])
    form = Form(viewer, service.path)
    assert (form.buttons, form.fields["service-name"]) == (0, service.stored()["name"])
    assert form.fields["timeout"] == service.values()["timeout"]
    assert viewer.post(service.path, **form.fields | {"timeout": "soon"}).status == 403


def test_input_survives_a_power_off(service):
    earlier = service.open()
    service.console.api("PATCH", f"/services/{service.id}", {"power": "off"})
    wait_for("the node to stop", lambda: service.console.api("GET", service.path)[0] == 409)
    wait_for("the page to say so", lambda: "powered off" in service.open().page.text)
    assert service.open().save({"service-name": "idle"}).page.result == "Saved. Name: idle."

    refused = earlier.save({"timeout": "44", "backup-hour": "11"})
    assert (refused.page.status, list(refused.errors)) == (409, ["timeout"])
    assert service.stored()["backup_hour"] != 11

    service.console.api("PATCH", f"/services/{service.id}", {"power": "on"})
    service.console.wait_running(service.id)
    refused.save()
    assert (service.values()["timeout"], service.stored()["backup_hour"]) == ("44", 11)
