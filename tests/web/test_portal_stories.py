"""A customer's random changes in the portal's pages leak nothing; see tests/endpoints."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import partial
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from tests.endpoints import changes as c
from tests.endpoints.interfaces import Link
from tests.endpoints.story import play
from tests.endpoints.world import running
from tests.waiting import SECONDS_MAX
from tests.web.browser import NEEDS_CHROMIUM, button, chromium, settled, tab

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]
# With an even seed, customers have their own URLs. This one uses every form.
SEED, STEPS = 252, 10
_WRITE = re.compile(r"/(PatchTenants|CreateEndpoint|DeleteEndpoint)$")


class Pages(Link):
    """A customer who fills in the portal's forms."""

    is_bound_to_thread = True

    def __init__(self, page, place):
        super().__init__(place)
        self._page, self._dialog = page, page.get_by_role("dialog")
        page.set_default_timeout(SECONDS_MAX * 1000)
        page.goto(place.world.hub.url + self.url)
        expect(page).not_to_have_url(re.compile("token"))

    def fitted(self, change, model):
        self._endpoints = model.endpoints
        if isinstance(change, c.Create | c.Edit):
            # The form of a plain webhook has no field for a new value.
            settings = change.settings.only(c.KEY)
            url = settings.url or self._endpoints[change.endpoint].url
            return replace(change, settings=replace(settings, url=url))
        return change

    def make(self, change):
        if isinstance(change, c.Delete) and self._endpoints[change.endpoint].connected:
            self.make(c.Disconnect(change.endpoint))  # Only then does the page offer to delete.
        verb = self._fill(change)
        with self._page.expect_response(_is_write) as written:
            button(self._dialog, verb).click()
        assert written.value.ok, written.value.text()
        button(self._dialog, "Close").click()
        return json.dumps(written.value.json())

    def _fill(self, change):
        """Opens a change's form and fills it in. Returns the label of the button that saves it."""
        match change:
            case c.Create():
                if len(self._endpoints) == len(c.ENDPOINTS):
                    raise c.Refused("the portal offers no further endpoint")
                self._open("add", re.compile("^(Connect|Add another)$"))
                self._type(change.settings)
                self._field("Other event names").fill("\n".join(change.events))
                return "Connect"
            case c.Edit():
                self._show(change.endpoint, "Edit")
                self._type(change.settings, change.move)
                return "Save"
            case c.Choose():
                self._show(change.endpoint, "Choose events")
                self._field("Other event names").fill("\n".join(change.events))
                for tick in self._dialog.get_by_role("group", name="Events").locator("input").all():
                    tick.uncheck()
                return "Save"
        verb = type(change).__name__
        self._show(change.endpoint, verb)
        return verb

    def _show(self, endpoint, label):
        subject = {"destination": self.place.destination, "tenant": endpoint}
        self._open(f"show?{urlencode(subject)}", label)

    def _open(self, path, label):
        self._page.goto(f"{self.place.world.hub.url}/portal#/{path}")
        self._page.reload()  # The page must show what other interfaces have changed.
        settled(self._page)
        button(self._page.locator("main"), label).first.click()

    def _type(self, settings, move=False):
        self._field("URL").fill(settings.url)
        if move:
            self._field("The same receiver has moved").check()
        if key := settings.credentials.get(c.KEY):
            self._field("Headers").fill(f"X-Key={key}")

    def _field(self, label):
        expect(self._dialog.locator(".field").first).to_be_visible()
        folded = self._dialog.locator(".fields details:not([open]) > summary")
        while folded.count():
            folded.first.click()
        return self._dialog.get_by_label(label, exact=True)


def _is_write(response):
    request = response.request
    return _WRITE.search(request.url) and not request.post_data_json.get("validate_only")


def test_random_changes_in_the_portal_leak_nothing_and_lose_nothing(tmp_path):
    with running(tmp_path) as world, chromium() as browser, tab(browser, world.hub) as page:
        pages = partial(Pages, page)  # for three changes in four
        story = play(world, SEED, [pages, pages, pages, Link], STEPS)
    assert {kind for name, kind in story.accepted if name == "Pages"} == {
        kind.__name__ for kind in Pages.kinds
    }
