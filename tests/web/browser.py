"""Drives the console and the customers' page in Chromium. With SCREENSHOTS=1, pictures of them go
to build/screenshots."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

from tests.web.server import SECONDS_MAX

# The first has no windows around its pages, so it takes a quarter less CPU time.
PROGRAMS = "chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"
CHROMIUM = next(filter(None, map(shutil.which, PROGRAMS)), None)
NEEDS_CHROMIUM = pytest.mark.skipif(
    not CHROMIUM, reason="Chromium is not installed: apt-get install chromium-headless-shell"
)
ROOT = Path(__file__).resolve().parents[2]
MARKUP = "<img src=x onerror=alert(1)>\"'&amp;#?/%"
SCRIPT = "</pre><script>alert(1)</script>\u202egpj.exe"
# Each new window would load two pages for its address bar, which takes CPU time. This list replaces
# Playwright's own, so it repeats those of its features that matter here.
DISABLED = (
    "WebUIOmniboxPopup",
    "WebUIOmniboxAimPopup",
    "WebUIOmniboxFullPopup",
    "DestroyProfileOnBrowserClose",
    "AimEnabled",
    "AvoidCorsURLLoaderRestartOnRedirect",
    "AvoidUnnecessaryBeforeUnloadCheckSync",
    "HttpsFirstBalancedModeAutoEnable",
    "HttpsUpgrades",
    "LensOverlay",
    "MediaRouter",
    "NetworkTimeServiceQuerying",
    "OptimizationHints",
    "PaintHolding",
    "PreconnectToSearch",
    "ThirdPartyStoragePartitioning",
)
FLAGS = [
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    # Fewer processes exchange fewer messages.
    "--disable-gpu",
    "--disable-software-rasterizer",
    "--in-process-gpu",
    "--enable-features=NetworkServiceInProcess2",
    f"--disable-features={','.join(DISABLED)}",
]
SCREENS = {"desk": (1280, "light"), "dark": (1280, "dark"), "phone": (360, "light")}

# A range has one rectangle for each line of its text.
_TABS_ARE_UNBROKEN = """() => [...document.querySelectorAll('.tabs a, header nav a')].every(tab => {
    const text = new Range();
    text.selectNodeContents(tab);
    return text.getClientRects().length === 1;
})"""


@contextmanager
def chromium():
    expect.set_options(timeout=SECONDS_MAX * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)


@contextmanager
def tab(browser, server, **context):
    """Provides a tab, in which no script may fail, no policy be violated, and nothing be fetched
    from elsewhere."""
    made, wrong = browser.new_page(viewport={"width": 1280, "height": 800}, **context), []
    made.on("pageerror", lambda error: wrong.append(error))
    made.on("console", lambda said: _is_fault(said) and wrong.append((said.text, said.location)))

    def visit(name="", token=server.token, **scope):
        made.goto(f"http://{server.address}/#/{name}?{urlencode({**scope, 'token': token})}")
        expect(made).not_to_have_url(re.compile("token"))
        settled(made)

    made.visit = visit
    yield made
    made.close()
    assert not wrong


def _is_fault(said):
    """The server may refuse a call. FLAGS give no other host an address, so a request to one shows
    here, too. That is much cheaper than listening to each of a page's hundred requests."""
    is_refusal = "Failed to load resource" in said.text and "ERR_NAME_NOT_RESOLVED" not in said.text
    return said.type == "error" and not is_refusal


def settled(page):
    expect(page.locator("h1")).to_be_visible()
    expect(page.locator('.loading, .searching, [aria-busy="true"]')).to_have_count(0)


def shows(page, text):
    expect(page.locator("main")).to_contain_text(text)


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def change(page, label, says, did, within=None, verb=None, **typed):
    """Makes a change, after it has said what it will do. `typed` maps the labels of fields to
    texts."""
    button(within or page.locator("main"), label).first.click()
    dialog = page.get_by_role("dialog")
    for name, text in typed.items():
        dialog.get_by_label(name, exact=True).fill(text)
    expect(dialog).to_contain_text(says)
    button(dialog, verb or label).click()
    expect(dialog).to_contain_text(did)
    button(dialog, "Close").click()


def tab_to(page, text):
    """Presses Tab until the control with this text or name has the focus."""
    for _ in range(100):
        page.keyboard.press("Tab")
        if text in page.evaluate(
            "[document.activeElement.textContent.trim(), document.activeElement.name]"
        ):
            return
    raise AssertionError(f"Tab does not reach {text}")


def photograph(page, name):
    if os.environ.get("SCREENSHOTS"):
        page.screenshot(
            path=ROOT / "build" / "screenshots" / f"{name}.png",
            full_page=not page.get_by_role("dialog").count(),
        )


def inspect(page, name, dark=False):
    """Photographs a page on each screen. It must fit, and axe-core must find nothing serious; for
    phones only the layout differs. All pages share their colours, so without `dark`, the dark ones
    count as a variant."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(Axe().axe_script)
    for screen, (width, scheme) in SCREENS.items():
        if scheme == "dark" and not (dark or _wants_variants()):
            continue
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme=scheme)
        page.wait_for_function(
            "() => [...document.querySelectorAll('html, section, dialog')].every(e => "
            "e.scrollWidth <= e.clientWidth)"
        )
        assert page.evaluate(_TABS_ARE_UNBROKEN), (name, screen)
        photograph(page, f"{name}-{screen}")
        if screen != "phone":
            rules = (
                {"runOnly": ["color-contrast", "link-in-text-block"]} if scheme == "dark" else {}
            )
            found = page.evaluate(
                "async (options) => (await axe.run(options)).violations",
                {"resultTypes": ["violations"], **rules},
            )
            assert not [
                (name, screen, one["id"], one["nodes"][0]["html"])
                for one in found
                if one["impact"] in ("serious", "critical")
            ]
    page.set_viewport_size({"width": 1280, "height": 800})


def inspect_variant(page, name):
    """Inspects another state of a page or dialog, whose parts `inspect` sees elsewhere. That is
    left to runs with long tests, such as `make test-all`."""
    if _wants_variants():
        inspect(page, name)


def _wants_variants():
    return os.environ.get("INSPECT_VARIANTS") or os.environ.get("SCREENSHOTS")


def stays_text(page, text):
    expect(page.locator("body")).to_contain_text(text)
    settled(page)
    expect(page.locator("main, dialog").locator("img, script, b")).to_have_count(0)


def lose_response(page, method):
    """Lets the page's next call of a method take effect, but keeps the response from it."""

    def lose(route):
        route.fetch()
        route.abort()

    page.route(f"**/{method}", lose, times=1)
