"""Tests the authorization code flow through a node and dispatchers' senders, against oauthlib's server."""
from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from spillway.broker.core.access import MANAGE, Grants, Scope
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.client import HttpTarget, OAuth2
from spillway.contract.http.authentication import AUTHORIZE_AGAIN
from spillway.dispatcher.http.logins import oauth
from spillway.dispatcher.http.result import Failure, Result
from spillway.dispatcher.http.tenant_senders import Shared, TenantSenders
from spillway.dispatcher.ports import Clocks, Target
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import logins_pb2
from spillway.v1.http_pb2 import Endpoint

from tests.oauth_server import CLIENT_SECRET, OAuthServer
from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_customer_parts import patch, stored

BACK, API, OWN = "https://events.example/portal-callback", "https://api.example/in", "https://acme.example/in"


class Flow:
    """Is the customer's browser, and the dispatchers' network."""

    def __init__(self, world):
        self.world, self.server, self.urls = world, OAuthServer(BACK), []

    async def offer(self, **more):
        await self.world.admin("UpdateDestination", pb.UpdateDestinationRequest(
            destination={"name": "d", "http": {"url": API, "oauth2": self.server.client(**more)}}, allow_missing=True))

    async def begin(self, **more):
        asked = {"destination": "d", "tenant": "t", "redirect_uri": BACK, **more}
        begun = await self.world.admin("BeginLogin", logins_pb2.BeginLoginRequest(**asked))
        return {**asked, "ticket": begun.ticket, **self.server.allow(begun.url)}

    async def finish(self, back):
        await self.world.admin("FinishLogin", logins_pb2.FinishLoginRequest(**back))

    async def status(self):
        found = await self.world.admin("DescribeTenant", pb.DescribeTenantRequest(tenant="t", destinations=["d"]))
        return logins_pb2.LoginStatus.Name(found.destinations[0].login).removeprefix("LOGIN_STATUS_")

    async def post(self, own=None):
        """Sends an event by a new dispatcher."""
        shared = Shared(self, Clocks(asyncio.get_running_loop().time), swap=lambda request: self.world.admin("SwapLoginState", request))
        senders = TenantSenders(Target("d", HttpTarget(API, oauth2=OAuth2(**self.server.client(scopes=("read",))))), shared)
        return await senders.of("t", ((await stored(self.world)).http if own is None else own).SerializeToString()).post(b"{}", {})

    def senders(self):
        return self

    def close(self):
        pass

    def of(self, target):
        async def post(payload, headers, line=None):
            self.urls.append(target.http.url)
            _, body, status = self.server.handle("POST", target.http.url, payload.decode(), headers)
            return Result(status, body=body.encode(), text=body)
        return SimpleNamespace(post=post)


@pytest.fixture
async def flow(leader, monkeypatch):
    monkeypatch.setattr(oauth, "PACE_SECONDS", 0)
    await (made := Flow(leader)).offer()
    return made


def as_customer():
    enter(Principal("customer", Grants([Scope(MANAGE, "d", "t")])))


async def test_a_code_is_redeemed_once_then_refreshed_and_replaced_when_revoked(flow):
    assert await flow.status() == "MISSING" and (await flow.post(Endpoint())).failure is Failure.LOGIN and not flow.urls
    await flow.finish(await flow.begin())
    assert await flow.status() == "GIVEN" and [(await flow.post()).status for _ in range(2)] == [204, 204]
    flow.server.access.clear()
    assert (await flow.post()).status == 204 and flow.server.grants == ["authorization_code", "refresh_token"]
    flow.server.revoke()
    assert (await flow.post()).detail.endswith(AUTHORIZE_AGAIN)
    await flow.finish(await flow.begin())
    assert (await flow.post()).status == 204


async def test_a_token_without_a_refresh_token_lasts_until_it_is_refused(flow):
    flow.server.refreshes = False
    await flow.finish(await flow.begin())
    assert [(await flow.post()).status for _ in range(2)] == [204, 204]
    flow.server.revoke()
    assert (await flow.post()).detail.endswith(AUTHORIZE_AGAIN) and flow.server.grants == ["authorization_code"]


async def test_a_callback_is_bound_to_its_browser_tenant_and_redirect_uri(flow):
    back, other = await flow.begin(), await flow.begin()
    for wrong in ({"ticket": other["ticket"]}, {"ticket": "9" + back["ticket"]}, {"tenant": "u"}, {"redirect_uri": OWN}):
        with pytest.raises(Refused, match="state"):
            await flow.finish(back | wrong)
    await flow.finish(other | {"code": back["code"]})  # the code of another flow has another verifier
    assert (await flow.post()).failure is Failure.LOGIN and not flow.server.access


async def test_a_customer_can_neither_read_its_grant_nor_send_it_elsewhere(flow):
    as_customer()
    await flow.finish(await flow.begin())
    assert (await stored(flow.world)).http.oauth2.code_grant == "…"
    for http in ({"url": OWN}, {"oauth2": {"token_url": OWN, "client_id": "mine"}}):
        with pytest.raises(Refused, match="oauth2"):
            await patch(flow.world, http=http)


async def test_an_imported_refresh_token_uses_the_client_and_its_customer_can_replace_it(flow):
    flow.server.refresh["imported"] = ["read"]
    await patch(flow.world, customer=False, http={"oauth2": {"refresh_token": "imported"}})
    assert (await flow.post()).status == 204 and CLIENT_SECRET not in str(await stored(flow.world))
    as_customer()
    with pytest.raises(Refused, match="oauth2"):
        await patch(flow.world, http={"oauth2": {"token_url": OWN, "client_id": "mine"}})
    await flow.finish(await flow.begin())


async def test_a_dispatcher_lends_the_client_to_no_url_of_a_customer(flow):
    own = Endpoint(url=OWN, oauth2={"refresh_token": "mine"}, set_by_customer=["url", "oauth2"])
    assert (await flow.post(own)).failure is Failure.LOGIN and not flow.urls


@pytest.mark.parametrize(("wrong", "field"), [
    ({"authorization_url": "javascript:alert(1)"}, "authorization_url"), ({"authorization_url": f"{OWN}?state=1"}, "authorization_url"),
    ({"scopes": ["a b"]}, "scopes"), ({"authorization_url": ""}, "scopes"), ({"code_grant": "code=1"}, "code_grant"),
    ({"token_url": ""}, "token_url")])
async def test_a_wrong_client_is_refused(flow, wrong, field):
    with pytest.raises(Refused, match=field):
        await flow.offer(**wrong)
