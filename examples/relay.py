"""Stands between Spillway and an API, for what expressions cannot do: it looks a user up, and then
adds the event to that contact.

It stores nothing and never retries. It responds only after the API has, and passes failures back,
so order and retries stay Spillway's.
"""

from __future__ import annotations

import argparse
import json
from urllib.parse import quote

from aiohttp import ClientError, ClientSession, ClientTimeout, DummyCookieJar, web

API = web.AppKey("api", ClientSession)
# Two calls must end within the destination's timeout, which is 10 s.
TIMEOUT = ClientTimeout(total=4)


async def relay(request: web.Request) -> web.Response:
    """Handles one event."""
    try:
        event = await request.json()
        user, name = str(event["userId"] or ""), event["event"]
    except ValueError, LookupError, TypeError:
        user = ""
    if not user:
        return web.Response(status=204)  # the API has no use for it

    api = request.app[API]
    # The tenant's own, so the relay has no secrets.
    headers = {"Authorization": request.headers.get("X-Api-Authorization", "")}
    try:
        async with api.get("/contacts", params={"user": user}, headers=headers) as response:
            if response.ok:
                contacts = json.loads(await response.read())
                if not contacts:
                    # A dead letter; a 404 would park the tenant.
                    return web.Response(status=422, text="no such contact")
                headers["Idempotency-Key"] = request.headers["Spillway-Message-Id"]
                async with api.post(
                    f"/contacts/{quote(str(contacts[0]['id']), safe='')}/notes",
                    json={"text": name},
                    headers=headers,
                ) as response:
                    pass
    except (ClientError, TimeoutError) as error:
        return web.Response(status=503, text=f"the API does not respond: {type(error).__name__}")
    wait = (
        {"Retry-After": response.headers["Retry-After"]}
        if "Retry-After" in response.headers
        else {}
    )
    return web.Response(status=response.status, text=response.reason, headers=wait)


async def application(api_url: str) -> web.Application:
    """Returns the relay."""
    app = web.Application()
    # Tenants must not share cookies.
    app[API] = ClientSession(api_url, timeout=TIMEOUT, cookie_jar=DummyCookieJar())
    app.on_cleanup.append(lambda app: app[API].close())
    app.router.add_post("/", relay)
    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("api", help="the URL of the API, such as https://crm.example")
    parser.add_argument(
        "--port",
        type=int,
        default=8080,
        help="port of 127.0.0.1 to listen on (default: %(default)s)",
    )
    arguments = parser.parse_args()
    web.run_app(application(arguments.api), host="127.0.0.1", port=arguments.port)
