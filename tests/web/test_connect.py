"""Connects an account by OAuth in Chromium, under the path that has only the portal."""
from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from playwright.sync_api import expect

from tests.oauth_server import oauth_server
from tests.waiting import block_until
from tests.web.browser import NEEDS_CHROMIUM, button, chromium, settled

pytestmark = pytest.mark.xdist_group("web-connect")
LOG_IN = """async () => {
  const { logIn } = await import(document.querySelector("script[type=module]").src.replace("app.js", "login.js"));
  logIn({ destination: "crm", tenant: "acme", source: "events" });
}"""


def link(server):
    block_until(lambda: server.call("GetClusterStatus")["feature_level"] >= 6)
    return server.call("CreatePortalLink", tenant="acme", base_url=f"http://{server.address}/customers")["url"]


def test_the_portals_own_path_takes_only_links_and_has_no_console(server):
    def status(path):
        with closing(HTTPConnection(server.address)) as connection:
            connection.request("GET", f"/customers{path}")
            return connection.getresponse().status

    token = link(server).rpartition("=")[2]
    assert [server.request(f"/customers/v1/admin/{call}", token=who)[0] for call in ("GetCaller", "ListTokens")
            for who in (token, server.token)] == [200, 403, 403, 403]
    assert {status(path) for path in ("/portal", "/portal-callback", "/console/portal/login.js", "/console/api.js")} == {200}
    assert {status(path) for path in ("/", "/openapi.json", "/console/app.js", "/v1/send", "/../v1/admin/ListTokens")} == {404}


@NEEDS_CHROMIUM
def test_a_customer_connects_and_connects_again_and_its_browser_sees_no_secret(server):
    def login():
        return server.call("DescribeTenant", tenant="acme", destinations=["crm"])["destinations"][0]["login"]

    def answer(word):
        with page.context.expect_page() as opened:
            page.evaluate(LOG_IN)
        button(opened.value, word).click(no_wait_after=True)
        return opened.value

    dispatch = [sys.executable, "-m", "spillway.cli.main", "dispatch", "-a", server.nodes.addresses[0], "--token", server.token]
    with (oauth_server(f"http://{server.address}/customers/portal-callback") as tool, chromium() as browser,
          subprocess.Popen(dispatch, stderr=subprocess.DEVNULL) as dispatcher):
        try:
            url, page, seen = link(server), browser.new_context().new_page(), []
            server.call("CreateDestination", destination={"name": "crm", "policy": {"backoff": {"base": "10m", "cap": "10m"}}, "http": {
                "url": f"{tool.url}/events", "allow_private_addresses": True, "oauth2": tool.client()}})
            server.call("CreateRoute", route={"source": "events", "targets": [{"destination": "crm", "by_subscription": True}]})
            page.context.on("request", lambda request: seen.append(f"{request.url} {request.post_data}"))
            page.goto(url)
            settled(page)
            expect(answer("Deny").get_by_role("status")).to_contain_text("Access was not granted")
            assert login() == "LOGIN_STATUS_MISSING"
            answer("Allow").wait_for_event("close")
            block_until(lambda: tool.events)
            assert login() == "LOGIN_STATUS_GIVEN"

            tool.revoke()
            server.send("events", "waited", tenant="acme")
            block_until(lambda: login() == "LOGIN_STATUS_ENDED")
            tool.headers["Cross-Origin-Opener-Policy"] = "same-origin"
            answer("Allow")
            block_until(lambda: page.title() and "waited" in tool.events and login() == "LOGIN_STATUS_GIVEN")
        finally:
            dispatcher.kill()
    token = url.rpartition("=")[2]
    seen += (str(server.request(f"/customers/v1/admin/{call}", {"destination": "crm", "tenant": "acme"}, token=token))
             for call in ("GetTenant", "ListAttempts"))
    assert not [secret for secret in tool.secrets if secret in " ".join(seen)]
