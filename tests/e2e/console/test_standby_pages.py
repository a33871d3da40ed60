"""The pages of a pair of regions in Chromium, with an audit of each.

Without --long, the slow accessibility checks are limited to the pages in SHORT_AUDIT. With
PONTOON_SCREENSHOTS=DIR, the audit saves a picture of each page.
"""

import contextlib
import json
import os
from pathlib import Path

import pytest
import redis

from chromium import DESKTOP, PHONE, Browser, node_modules
from harness import wait_for
from opentofu import client_of

pytestmark = [
    pytest.mark.browser,
    pytest.mark.heavy,
    pytest.mark.long_lease,
    pytest.mark.separate,
    pytest.mark.downloads(install=node_modules),
    pytest.mark.step(name="browser"),
]

# Markup that escapes from text and from attributes. It has no space at which a line could break.
HOSTILE = "'\"></textarea></title><img/src=x/onerror=alert(1)>&amp;"
SCREENSHOTS = os.environ.get("PONTOON_SCREENSHOTS")
SHORT_AUDIT = {"standby", "force"}


class Auditor(Browser):
    is_thorough = False

    def audit(self, name, hostile_in=None):
        assert self.script("return document.querySelectorAll('h1').length") == 1, name
        assert not self.script("return document.querySelector('img[src^=x]')"), name
        assert not hostile_in or HOSTILE in self.text(hostile_in), name

        is_thorough = self.is_thorough or name in SHORT_AUDIT
        for width, scheme in (PHONE, "dark"), (DESKTOP, "light"):
            if SCREENSHOTS:
                self.save_screenshot(Path(SCREENSHOTS, f"pair-{name}-{width}.png"), width, scheme)
            self.emulate(width, scheme)
            assert self.width() <= width, name
            assert not is_thorough or self.accessibility_violations() == [], name
        assert not is_thorough or self.unreachable_controls() == [], name

    def confirm(self, name, button):
        self.fill("#confirm", name)
        self.follow(button)

    def sees_linked(self, role):
        self.sees_status("running")
        self.sees(f"Role\n{role}", "#standby", 120)
        self.sees("link up", "#standby", 120)

    @property
    def service_id(self):
        return self.path.split("/")[2]


@pytest.fixture
def new_browser(tmp_path, pytestconfig):
    """new_browser(console) signs in. A script error or a blocked resource fails the test."""
    with contextlib.ExitStack() as stack:
        browsers = []

        def start(console):
            browser = Auditor(console, tmp_path)
            stack.enter_context(browser.driver)
            browser.is_thorough = pytestconfig.getoption("--long")
            browsers.append(browser)
            browser.sign_in()
            return browser

        yield start
        assert [error for browser in browsers for error in browser.errors()] == []


def connect(console, service_id):
    return client_of(console.api("GET", f"/services/{service_id}")[1]["connection"])


def power(console, service_id, state):
    path = f"/services/{service_id}"
    assert console.api("PATCH", path, {"power": state})[0] == 200
    health = "running" if state == "on" else "off"
    wait_for(f"the power {state}", lambda: console.api("GET", path)[1]["health"] == health, 120)


def test_a_standby_is_created_promoted_and_detached(new_console, new_browser):
    console = new_console()
    east = console.create("hobbyist", HOSTILE)
    connect(console, east).set("key", "east")
    me = new_browser(console)

    me.go(f"/services/{east}/standby")
    me.audit("unpaired", "h1")
    me.follow("Create a standby")
    me.audit("create")
    me.fill("#name", "west")
    me.follow("Create standby")
    west = me.service_id
    me.sees_linked("Standby")
    me.sees(" s, and 0 B", "#standby")
    me.audit("standby", "#standby")
    assert connect(console, west).get("key") == b"east"

    me.follow("Promote by force")
    me.sees("This standby is behind by", "#standby-loss")
    me.sees("Nothing can stop a source that is unreachable")
    me.sees("Clients need this service's CA certificate")
    me.confirm("east", "Promote and accept the loss")
    me.sees("nothing was changed", ".field-error")
    me.audit("force")

    me.follow("Cancel", "Promote")
    me.sees("Clients need this service's CA certificate")
    me.audit("promote")
    me.follow("Promote standby")
    me.sees_linked("Source")
    assert connect(console, west).set("key", "west")
    with pytest.raises(redis.ReadOnlyError):
        connect(console, east).set("key", "east")

    me.follow("Services")
    me.sees("standby", f"#{east}")
    me.audit("list", "#now")
    me.follow(HOSTILE, "Users")
    me.sees("This service is a standby region", "#now")
    assert "default" in me.text("table") and "Add a user" not in me.text()

    me.follow("Services", "west")
    me.audit("overview")
    me.follow("Delete")
    me.confirm("west", "Delete service")
    me.sees("is the source of a standby region", ".field-error")
    me.follow("Standby region", "Detach")
    me.audit("detach")
    me.confirm("west", "Detach service")
    me.sees("No standby region", "#standby")


@pytest.mark.long
def test_an_invited_standby_is_forced_and_the_lost_writes_are_forked(new_console, new_browser):
    consoles = new_console(), new_console()
    east = consoles[0].create("hobbyist", "east")
    at_east, at_west = map(new_browser, consoles)

    at_east.follow("east", "Standby region", "Invite another console")
    at_east.audit("invite")
    at_east.follow("Create invitation", "Done", "Revoke an invitation")
    standby = {"name": "local", "standby_of": east}
    assert consoles[0].api("POST", "/service-checks", standby)[0] == 204
    at_east.follow("Invite another console", "Create invitation")
    assert consoles[0].api("POST", "/service-checks", standby)[0] == 409
    at_east.audit("invitation")
    invitation = at_east.copy("the invitation")
    assert at_east.attribute("#invitation", "value") == invitation
    at_east.follow("Done")

    def submit(text, name):
        at_west.script("document.getElementById('invitation').value = arguments[0]", text)
        at_west.fill("#name", name)
        at_west.follow("Create standby")

    at_west.follow("Create a service", "create a standby from an invitation")
    submit(invitation[:-20], HOSTILE)
    at_west.sees("paste the whole invitation", "#invitation-error")
    assert json.loads(invitation)["password"] not in at_west.driver.page_source
    at_west.audit("invited")
    submit(invitation, "west")
    west = at_west.service_id
    for browser, role in (at_west, "Standby"), (at_east, "Source"):
        browser.sees_linked(role)

    # The two services never run at the same time, so that one write stays behind.
    power(consoles[1], west, "off")
    at_east.sees("link down", "#standby")
    at_east.audit("cut-off")
    assert connect(consoles[0], east).set("lost", "write")
    power(consoles[0], east, "off")
    power(consoles[1], west, "on")

    at_west.follow("Promote by force")
    at_west.sees("This standby is behind by", "#standby-loss")
    at_west.audit("force-cut-off")
    at_west.confirm("west", "Promote and accept the loss")
    assert connect(consoles[1], west).set("later", "write")

    power(consoles[0], east, "on")
    at_east.sees("Unreplicated writes", "#standby", 120)
    at_east.sees_linked("Standby")
    at_east.audit("unreplicated")
    at_east.follow("Fork the lost writes")
    at_east.audit("fork")
    at_east.fill("#fork-name", "lost writes")
    at_east.follow("Fork", "Services", "lost writes")
    at_east.sees_status("running")
    assert connect(consoles[0], at_east.service_id).keys() == [b"lost"]

    at_east.follow("Services", "east", "Standby region", "Update the password")
    at_east.fill("#password", "wrong")
    at_east.follow("Save password")
    at_east.audit("password")
    assert at_east.text("#password-error")

    def copies():
        return sum("was replaced with a new copy" in e["text"] for e in consoles[0].events(east))

    at_east.follow("Cancel", "Resync")
    at_east.audit("resync")
    at_east.confirm("east", "Replace the data")
    wait_for("the second copy", lambda: copies() == 2, 120)
    at_east.sees_linked("Standby")
    assert connect(consoles[0], east).keys() == [b"later"]

    def has_chart():
        at_east.follow("Metrics")
        return "Standby region lag" in at_east.text()

    wait_for("a sample of the lag", has_chart, 120)
    at_east.audit("metrics")
