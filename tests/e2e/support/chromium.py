"""A user at a real Chromium, and audits of the page that it shows.

Every action waits for its element, and a click that leads to another page waits for that page.
"""

import fcntl
import os
import shutil
import subprocess

from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.select import Select

from harness import CACHE, wait_for

NODE_PACKAGES = ["axe-core@4.14.2", "ioredis@6.2.0", "oidc-provider@9.17.0", "redis@6.4.0"]
NODE_PACKAGES += ["socket.io@4.8.4", "socket.io-client@4.8.4", "@socket.io/redis-adapter@8.3.0"]
# The first is Chromium without its windows and menus, which take over half of the CPU time. It is
# started directly, because chromedriver would stop only Debian's wrapper script.
PROGRAMS = ["/usr/lib/chromium/chromium-headless-shell", "chromium", "google-chrome"]
FLAGS = ["headless", "no-sandbox", "hide-scrollbars", "disable-dev-shm-usage", "disable-gpu"]
DESKTOP, PHONE = 1200, 390
SCREENSHOT_HEIGHT_MAX = 4000

FIND_BY_LABEL = """
return [...document.querySelectorAll("a, button, summary")].find((e) =>
  [e.textContent.trim(), e.ariaLabel].includes(arguments[0]) && e.getClientRects().length);
"""
# A live update can move a control just before it is clicked. This cancels a click that lands
# elsewhere, and `aim` stays set until one hits.
AIM = """
window.aim = arguments[0];
window.checkAim ??= (event) => {
  if (!aim || aim.contains(event.target)) {
    aim = null;
  } else {
    event.preventDefault();
    event.stopPropagation();
  }
};
addEventListener("click", checkAim, true);
"""
RUN_AXE = """
axe.run({ preload: false, resultTypes: ["violations"] }).then(({ violations }) =>
  arguments[0](violations.flatMap(({ id, impact, nodes }) =>
    nodes.map(({ html, failureSummary }) => [impact, id, html, failureSummary]))));
"""
# Controls are compared by description, because a live update may replace them.
WATCH_FOCUS = """
const describe = (e) =>
  [e.tagName, e.id, e.getAttribute("href") ?? e.ariaLabel ?? e.textContent.slice(0, 40)].join(" ");
const isStop = (e) => !e.disabled && (e.type !== "radio" || e.checked) &&
  e.checkVisibility() && e.getClientRects().length;
const controls = () => [...document.querySelectorAll(
  "a[href], button, input, select, textarea, summary, [tabindex]")].filter(isStop);
const reached = new Set([describe(controls()[0])]);
document.addEventListener("focusin", ({ target }) => {
  const style = getComputedStyle(target);
  if (style.outlineStyle !== "none" && parseFloat(style.outlineWidth) > 0) {
    reached.add(describe(target));
  }
});
window.unreached = () => controls().map(describe).filter((name) => !reached.has(name));
controls()[0].focus();
// A date and time picker has a stop for each of its parts.
return controls().length - 1 + 7 * document.querySelectorAll("[type=datetime-local]").length;
"""


def node_modules():
    """The directory of NODE_PACKAGES, installed from npm on first use."""
    prefix = CACHE / "e2e" / "node"
    stamp = prefix / "installed"
    prefix.mkdir(parents=True, exist_ok=True)
    with (prefix / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text().split() != NODE_PACKAGES:
            flags = ["--no-audit", "--no-fund", "--ignore-scripts", "--prefix", prefix]
            subprocess.run(["npm", "install", *flags, *NODE_PACKAGES], check=True)
            stamp.write_text(" ".join(NODE_PACKAGES))
    return prefix / "node_modules"


class Browser:
    """A headless Chromium for the pages of one console. It saves files in `downloads`."""

    def __init__(self, console, downloads):
        self.console, self.downloads = console, downloads
        self.url = f"https://localhost:{console.port}"
        self.axe = (node_modules() / "axe-core/axe.min.js").read_text()
        options = webdriver.ChromeOptions()
        options.binary_location = next(filter(None, map(shutil.which, PROGRAMS)))
        options.accept_insecure_certs = True
        for flag in FLAGS:
            options.add_argument("--" + flag)
        # The language decides the order in which a date is typed.
        environment = {**os.environ, "LANGUAGE": "en_US"}
        # As root, Chromium raises its priority, which would starve the nodes in its session.
        service = webdriver.ChromeService(
            shutil.which("chromedriver"), env=environment, popen_kw={"start_new_session": True}
        )
        self.driver = webdriver.Chrome(options=options, service=service)
        # On a busy machine, axe-core can take longer than the default of 30 seconds.
        self.driver.set_script_timeout(240)
        self.script, cdp = self.driver.execute_script, self.driver.execute_cdp_cmd
        permissions = ["clipboardReadWrite", "clipboardSanitizedWrite"]
        cdp("Browser.grantPermissions", {"permissions": permissions})
        cdp("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(downloads)})
        self.emulate(DESKTOP, "light")

    def emulate(self, width, scheme, height=844):
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def retry(self, what, probe, seconds=60):
        """Like wait_for, and also retries while a page is loading or replacing its elements."""

        def attempt():
            try:
                return probe()
            except WebDriverException as error:
                raise AssertionError(error.msg) from error

        try:
            return wait_for(what, attempt, seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.path} shows:\n{self.text()[:3000]}") from None

    @property
    def path(self):
        return self.driver.current_url.removeprefix(self.url)

    def go(self, path):
        self.driver.get(self.url + path)

    def text(self, css="body"):
        return self.script("return document.querySelector(arguments[0])?.innerText ?? ''", css)

    def sees(self, words, css="body", seconds=60):
        self.retry(f"{words!r} in {css}", lambda: words in self.text(css), seconds)

    def sees_status(self, status):
        badge = "h1 [data-status]"
        self.retry(f"the status {status}", lambda: self.text(badge) == status, 120)

    def with_element(self, css, action):
        return self.retry(css, lambda: [action(self.driver.find_element(By.CSS_SELECTOR, css))])[0]

    def attribute(self, css, name):
        return self.with_element(css, lambda element: element.get_attribute(name))

    def click(self, css):
        self.with_element(css, lambda element: element.click())

    def choose(self, css, value):
        self.with_element(css, lambda element: Select(element).select_by_value(value))

    def fill(self, css, *keys):
        self.with_element(css, lambda element: (element.clear(), element.send_keys(*keys)))

    def type(self, *keys):
        """Sends keys to the element that has the focus."""
        webdriver.ActionChains(self.driver).send_keys(*keys).perform()

    def press(self, label):
        """Clicks the visible link, button or summary that has this text or accessible name."""

        def click():
            control = self.script(FIND_BY_LABEL, label)
            assert control, "it is not on the page"
            self.script(AIM, control)
            control.click()

            # An error from a page that is loading must not repeat the click.
            [has_hit] = self.retry("the page", lambda: [self.script("return !window.aim")])
            return has_hit

        self.retry(f"the control {label!r}", click, 120)

    def navigate(self, action, *args):
        """Performs an action that leads to another page, and waits until that has loaded."""
        self.script("window.isPrevious = true")
        action(*args)
        is_loaded = "return !window.isPrevious && document.readyState === 'complete'"
        self.retry("the next page", lambda: self.script(is_loaded), 120)

    def follow(self, *labels):
        """Presses each of these links or buttons, which all lead to another page."""
        for label in labels:
            self.navigate(self.press, label)

    def copy(self, what):
        """Presses a copy button and returns the clipboard."""
        read = "navigator.clipboard.readText().then(arguments[0])"
        self.driver.execute_async_script("navigator.clipboard.writeText('').then(arguments[0])")
        self.press(f"Copy {what}")
        return self.retry("the clipboard", lambda: self.driver.execute_async_script(read))

    def sign_in(self):
        """Signs in by keyboard, unless there is a session."""
        self.go("/")
        if self.path == "/sign-in":
            password = (self.console.dir / "operator-password").read_text().strip()
            self.retry("the focus", lambda: self.script("return document.activeElement.id"))
            self.navigate(self.type, password, Keys.ENTER)
        assert self.text("h1") == "Services"

    def errors(self):
        """What the browser has logged as errors since the last call, except refused forms."""
        logged = [e["message"] for e in self.driver.get_log("browser") if e["level"] == "SEVERE"]
        return [text for text in logged if "responded with a status of 4" not in text]

    def width(self):
        return self.script("return document.documentElement.scrollWidth")

    def accessibility_violations(self):
        """The serious and critical findings of axe-core."""
        if not self.script("return 'axe' in window"):
            self.script(self.axe)
        found = self.driver.execute_async_script(RUN_AXE)
        return [" ".join(words) for impact, *words in found if impact in ("serious", "critical")]

    def unreachable_controls(self):
        """The controls that the Tab key does not give a visible focus."""
        self.type(Keys.TAB * self.script(WATCH_FOCUS))
        # The page may have gained links meanwhile.
        if self.script("return unreached()"):
            self.type(Keys.TAB * 10)
        return self.script("return unreached()")

    def save_screenshot(self, path, width, scheme):
        self.emulate(width, scheme)
        height = self.script("scrollTo(0, 0); return document.documentElement.scrollHeight")
        self.emulate(width, scheme, min(height, SCREENSHOT_HEIGHT_MAX))
        path.parent.mkdir(parents=True, exist_ok=True)
        self.driver.save_screenshot(path)
