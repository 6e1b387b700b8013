"""Plays a customer-data company: 50 customers, who each use some of three integrations.

One's token expires, and another imports a million events."""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import time
from collections import Counter

from aiohttp import BasicAuth, web
from aiohttp.test_utils import RawTestServer
from spillway.client import Batch, Client, DeliveryPolicy, Endpoint, OAuth2
from spillway.client.model import (
    BulkRecord,
    Destination,
    HttpTarget,
    Record,
    Route,
    RouteTarget,
    Subscription,
    Tenant,
)
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher

CUSTOMERS, ROUNDS, USERS = [f"customer-{n}" for n in range(50)], 20, 1000
IMPORTER, EXPIRING = CUSTOMERS[:2]
CHOICES = [["analytics", "hooks"], ["crm"], ["hooks"], ["analytics", "crm", "hooks"]]
USES = {customer: CHOICES[n % len(CHOICES)] for n, customer in enumerate(CUSTOMERS)}
tokens: dict[str, str] = {}
counts: Counter[str] = Counter()
# The number that each user's next event must have.
following: Counter[tuple[str, str, str]] = Counter()
delays: list[float] = []  # of the importer's live events


async def integrations(request: web.BaseRequest) -> web.Response:
    """Plays the other side: a batch API that refuses some events at first, an OAuth 2 API, and the
    customers' own webhooks."""
    if request.path == "/token":
        token = tokens[BasicAuth.decode(request.headers["Authorization"]).login] = (
            f"token-{time.time_ns()}"
        )
        counts["logins"] += 1
        return web.json_response({"access_token": token, "expires_in": 3600})
    customer, body, batch = (
        request.headers["Spillway-Tenant"],
        await request.json(),
        request.path == "/analytics",
    )
    if (
        request.path == "/crm"
        and request.headers["Authorization"] != f"Bearer {tokens.get(customer)}"
    ):
        return web.Response(status=401)
    counts["wrong"] += request.path.split("/")[1] not in USES[customer]
    errors = []
    for index, event in enumerate(body["batch"] if batch else [body]):
        if batch and random.random() < 0.005:
            errors.append({"index": index, "error": "try again"})
            continue
        counts[
            "in order"
            if following[request.path, customer, event["user"]] == event["n"]
            else "wrong"
        ] += 1
        following[request.path, customer, event["user"]] += 1
        if batch and customer == IMPORTER and "sent" in event:
            delays.append(time.time() - event["sent"])
    counts["refused"] += len(errors)
    return web.json_response({"errors": errors})


async def configure(client: Client, url: str) -> None:
    """Makes a destination for each integration, offers them in one route, and subscribes each
    customer with its key or URL."""
    batch = Batch(messages_max=200, wait=0.05, wrapper='{"batch": ${events}}', failed="body.errors")
    targets = {
        "example-analytics": HttpTarget(
            f"{url}/analytics", concurrency_max="auto", batch=batch, allow_private_addresses=True
        ),
        "example-crm": HttpTarget(
            f"{url}/crm", concurrency_max="auto", method="PUT", allow_private_addresses=True
        ),
        "example-hooks": HttpTarget(
            url_per_tenant=True, concurrency_max="auto", allow_private_addresses=True
        ),
    }
    for name, http in targets.items():
        # The integrations have another port in each run, so the customers' keys must move along.
        policy = DeliveryPolicy(backoff_base=0.05)
        await client.admin.update_destination(
            Destination(name, policy, http, move_credentials=True), create=True
        )
    await client.admin.update_route(
        Route("example-track", tuple(RouteTarget(name, by_subscription=True) for name in targets)),
        create=True,
    )

    def subscriber(customer: str) -> Tenant:
        own = {
            "analytics": Endpoint(headers={"X-Api-Key": f"key-{customer}"}),
            "crm": Endpoint(oauth2=OAuth2(f"{url}/token", customer, "secret")),
            "hooks": Endpoint(f"{url}/hooks/{customer}"),
        }
        return Tenant(
            customer,
            subscriptions={
                f"example-{tool}": Subscription(http=own[tool]) for tool in USES[customer]
            },
        )

    # `subscribe` does it for one customer and tool.
    await client.admin.update_tenants("example-track", map(subscriber, CUSTOMERS))


async def main(address: str, imported: int) -> None:
    """Stores the import, and sends live events while that is delivered."""
    async with (
        RawTestServer(integrations) as server,
        Client(address) as client,
        client.producer() as producer,
    ):
        await configure(client, f"http://127.0.0.1:{server.port}")
        print(f"{IMPORTER} imports {imported:,} events")
        for first in range(0, imported, 10_000):
            await producer.send_many(
                BulkRecord(
                    "example-analytics",
                    b'{"user": "old-%d", "n": %d}' % (n % USERS, n // USERS),
                    IMPORTER,
                    f"old-{n % USERS}",
                )
                for n in range(first, min(first + 10_000, imported))
            )
        # As `spillway dispatch`.
        dispatcher = Dispatcher(
            ClientBroker(client), ["example-analytics", "example-crm", "example-hooks"]
        )
        running, start = asyncio.create_task(dispatcher.run()), time.time()
        for n in range(ROUNDS):
            event = json.dumps({"user": "ada", "n": n, "sent": time.time()}).encode()
            await producer.send_many(
                Record("example-track", event, customer, "ada") for customer in CUSTOMERS
            )
            await asyncio.sleep(0.2)
            if n == ROUNDS // 2:
                tokens.pop(EXPIRING, None)
        while counts["in order"] + counts["wrong"] < imported + ROUNDS * sum(  # noqa: ASYNC110
            map(len, USES.values())
        ):
            await asyncio.sleep(0.1)
        dispatcher.stop()
        await running

    print(
        f"delivery took {time.time() - start:.0f} s; the importer's live events took "
        f"{sorted(delays)[ROUNDS // 2]:.2f} s (median)"
    )
    print(f"the batch API refused {counts['refused']:,} single events, and got only those again")
    print(
        f"the token of {EXPIRING} expired: {counts['logins']} logins for "
        f"{sum('crm' in tools for tools in USES.values())} customers"
    )
    assert not counts["wrong"]
    print("every integration got each event of its subscribers once, and each user's in order")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", default="127.0.0.1:7070", help="a node (default: %(default)s)")
    parser.add_argument(
        "--imported",
        type=int,
        default=1_000_000,
        help="events of the import (default: %(default)s)",
    )
    asyncio.run(main(**vars(parser.parse_args())))
