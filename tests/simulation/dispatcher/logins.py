"""Runs dispatchers whose receivers want access tokens, from a server that takes each refresh token
once."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from urllib.parse import parse_qsl, urlencode, urlsplit

from spillway.client import Endpoint, OAuth2, Tenant
from spillway.dispatcher.http.auth.refresh_token import BEGIN_SECONDS_MAX, LEASE_SECONDS
from spillway.dispatcher.http.result import Result
from spillway.dispatcher.ports import Target
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.logins_pb2 import BeginLoginRequest, FinishLoginRequest

from tests.simulation.cluster.loop import PROCESS, Process
from tests.simulation.cluster.violation import Violation
from tests.simulation.dispatcher import checkers
from tests.simulation.dispatcher.receivers import REFUSAL_SECONDS, Receivers
from tests.simulation.dispatcher.scenes import Event, Scene, Site
from tests.simulation.dispatcher.scenes import Tenant as Customer
from tests.simulation.dispatcher.world import LOGINS_FIRST, DispatcherWorld, _Operator
from tests.token_server import TokenServer

TOKEN_URL = "https://login.example/token"
SITE = Site("crm", False, 8, (0.02, 0.02))
OWN = ("t0", "t1")  # the tenants with a login of their own; the others share the destination's
# With which t1 connects again during the faults; the good ones name their grants.
CODES = ("t1/first", "refused", "t1/second")


class LoginWorld(DispatcherWorld):
    """Has healthy receivers and two or three dispatchers, under the usual faults."""

    def _draw_scene(self) -> Scene:
        rnd, seconds = random.Random(f"logins {self.seed}"), self.options.seconds
        tenants = tuple(
            Customer(
                SITE,
                f"t{t}",
                "healthy",
                tuple(
                    Event(f"crm/t{t}/{i}", f"k{i % 3}", (i + rnd.random()) * seconds / 20, 0.02)
                    for i in range(20)
                ),
                None,
            )
            for t in range(4)
        )
        return Scene("logins", seconds, (SITE,), tenants, dispatchers=rnd.choice((2, 3)))

    def _plan(self) -> None:
        super()._plan()
        self.receivers = _Guarded(self)
        self.operator = self.leaver = _Authorizing(self, "operator")

    def _fates(self) -> None:
        """A login that waits is a step of a backoff without a request, so steps are not checked."""
        checkers.no_loss(self)
        if failed := [name for name in self.receivers.events if self.fate(name) != "acked"]:
            raise Violation("dead letter", f"{failed} were not delivered")
        self.counts["runs with dispatchers"] += 1


class _Authorizing(_Operator):
    """Also sets the logins."""

    async def create(
        self, destinations: list[admin.Destination], routes: list[admin.Route]
    ) -> None:
        """See Operator."""
        await super().create(destinations, routes)
        logins = {
            name: OAuth2(
                TOKEN_URL, "spillway", refresh_token=self.world.receivers.server.authorize(name)
            )
            for name in (SITE.name, *OWN)
        }
        logins[SITE.name] = replace(
            logins[SITE.name],
            authorization_url="https://login.example/authorize",
            own_redirect_uri=False,
        )

        async def of_destination() -> None:
            known = await client.admin.get_destination(SITE.name)
            await client.admin.update_destination(
                replace(known, http=replace(known.http, oauth2=logins[SITE.name]), etag="")
            )

        async with self.client() as client:
            await self._until_done(of_destination)
            await self._until_done(
                partial(
                    client.admin.update_tenants,
                    SITE.name,
                    [Tenant(name, Endpoint(oauth2=logins[name])) for name in OWN],
                )
            )
        await asyncio.sleep(1.0)  # until all nodes know the logins
        if not self.world.calm and not self.world.receivers.parks:
            self.start(self._connect_again())

    async def _connect_again(self) -> None:
        """Whichever of these calls fail, the tenant must be left with a login that works."""
        flow = {
            "destination": SITE.name,
            "tenant": "t1",
            "redirect_uri": "https://events.example/portal-callback",
        }
        for code in CODES:
            await asyncio.sleep(self.rnd.uniform(0.0, self.world.options.seconds / 4))
            if (
                not self.world.calm
                and (begun := await self._call("BeginLogin", BeginLoginRequest(**flow))) is not None
            ):
                state = dict(parse_qsl(urlsplit(begun.url).query))["state"]
                finished = await self._call(
                    "FinishLogin",
                    FinishLoginRequest(**flow, ticket=begun.ticket, state=state, code=code),
                )
                self.world.counts["logins failed" if finished is None else "logins replaced"] += 1


class _Guarded(Receivers):
    """Refuses requests without the tenant's valid access token. In every other run it says that
    only by a status that parks, and tokens end long before their time."""

    def __init__(self, world: LoginWorld) -> None:
        super().__init__(world.scene, lambda: world.loop.now - world.began, world._seen)
        rnd, self._world = random.Random(f"tokens {world.seed}"), world
        self.parks = bool((world.seed - LOGINS_FIRST) % 2)
        self.server = TokenServer(86_400.0 if self.parks else rnd.choice((1.0, 3.0)))
        # After so many requests of a grant.
        self._ends = {name: sorted(rnd.sample(range(2, 15), 2)) for name in (SITE.name, *OWN)}
        self._taken: Counter[str] = Counter()
        self._token_url = _TokenUrl(world, self.server)

    def of(self, target: Target) -> Receivers | _TokenUrl:
        """See Senders."""
        return self._token_url if target.http.url == TOKEN_URL else super().of(target)

    async def post(self, payload: bytes, headers: Mapping[str, str], *line) -> Result:
        """See Sends."""
        if not (grant := self.server.accepts(headers["Authorization"])):
            status = 404 if self.parks else 401
            self.told[json.loads(payload)].add((status, False))
            await asyncio.sleep(REFUSAL_SECONDS)
            return Result(status)
        tenant = self.events[json.loads(payload)][0].name
        assert grant.partition("/")[0] == (tenant if tenant in OWN else SITE.name), (
            f"{tenant} has the token of {grant}"
        )
        self._taken[grant] += 1
        if self.parks and self._taken[grant] in self._ends[grant]:
            self.server.grants[grant].access_ended = True
            self._world.counts["access tokens ended early"] += 1
        return await super().post(payload, headers, *line)


class _TokenUrl:
    """Fails the run if a spent refresh token comes. Only a dispatcher that has ended may have lost
    the next one, and never one that it has used. Then the user authorizes again."""

    def __init__(self, world: LoginWorld, server: TokenServer) -> None:
        self._world, self._server = world, server
        self._rnd = random.Random(f"token URL {world.seed}")
        # Grant -> the last token that was spent, when, and by whom.
        self._last: dict[str, tuple[str, float, Process, asyncio.Task]] = {}

    async def post(self, payload: bytes, headers: Mapping[str, str]) -> Result:
        """See Sends."""
        world, form = self._world, dict(parse_qsl(payload.decode()))
        if code := form.get("code"):
            if code == "refused" or code in self._server.grants:
                return Result(400, body=b"invalid_grant")
            form = {"grant_type": "refresh_token", "refresh_token": self._server.authorize(code)}
            status, body = self._server.refresh(urlencode(form).encode())
            await asyncio.sleep(self._rnd.choice((0.02, 0.3, 1.5)))
            return Result(status, body=body)
        token = form["refresh_token"]
        grant = self._server.grants[token.rpartition("-refresh-")[0]]
        if not world.calm and self._rnd.random() < 0.1:
            await asyncio.sleep(REFUSAL_SECONDS)
            return Result(503)
        if token != grant.refresh_token:
            spent, at, process, task = self._last[grant.name]
            if (
                token != spent
                or grant.used
                or (process.alive and not task.cancelled())
                or world.loop.now < at + LEASE_SECONDS - BEGIN_SECONDS_MAX
            ):
                world.failed(
                    Violation("refresh token", f"{token} came again, and the server has {grant}")
                )
            world.counts["refresh tokens lost with a dispatcher"] += 1
            grant.number -= 1
        self._last[grant.name] = token, world.loop.now, PROCESS.get(), asyncio.current_task()
        world.counts["refresh tokens rotated"] += 1
        world.trace("refresh", grant.name, token)
        status, body = self._server.refresh(payload)
        await asyncio.sleep(self._rnd.choice((0.02, 0.02, 0.3, 1.5)))
        return Result(status, body=body)
