"""Takes events out of the hub in each of the ways that end at a receiver or a consumer.
`catalog.py` and `warehouses.py` have the others.

Each way has a place where events wait, such as a queue, the dead letters or the archive. The story
erases a user while they are there, and then lets them out.
"""

from __future__ import annotations

import json
import threading
from collections import Counter, defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from tests.promises import events
from tests.promises.events import ROUTE, marks_in


class Output(NamedTuple):
    """Is what has come out for one tenant."""

    arrived: list[str]  # the names of the events, in their order
    rejected: list[str]  # those that are dead letters, or in the table `_rejects`
    text: str  # all that its receiver or its warehouse has got


def names_in(text):
    return [name for _, name in marks_in(text)]


class WayOut:
    """The story calls the methods in the order in which they stand here."""

    # What the product calls the things that this way stands for; see test_complete.py.
    covers: tuple[str, ...] = ()
    lacks = ""  # how to install a server that it needs, if that is missing
    is_target = True  # of the route
    reads_archive = False
    # Whether an event that is erased while it waits has yet to be counted as anything.
    counts_erased = True

    def __init__(self, name, tenants):
        self.name, self.tenants = name, tenants
        self.acknowledged = Counter()  # by tenant

    def destination(self):
        policy = {
            "segment_names": ["Tool"],
            "consent_categories": [events.CONSENT_CATEGORY],
            "delivery_log": "on",
        }
        return {"name": self.name, "policy": policy}

    def open(self, stage):
        """Connects the tenants."""
        self.stage = stage

    def prepare(self):
        """Arranges that the events will wait."""
        self._subscribe()
        self._apply_customers_settings()
        self.stage.call("PauseDelivery", destination=self.name)

    def hold(self):
        """Returns once the events, which have been sent and archived, are waiting."""

    def release(self):
        """Lets the events out, and returns when no more will come."""
        self.stage.call("ResumeDelivery", destination=self.name)
        self._drain()

    def output(self, tenant):
        raise NotImplementedError

    def drops(self, tenant):
        """Returns the counts of dropped events, by reason."""
        return Counter(
            {
                one["reason"].removeprefix("DROP_REASON_").lower(): int(one["count"])
                for one in self.stage.counts(self.name, tenant)["dropped"]
            }
        )

    def repeat(self):
        """Does again what a user may do twice, such as a redrive."""

    def deliveries(self, tenant):
        """Returns how many events the other end has taken, during the whole story."""
        return self.acknowledged[tenant]

    def _subscribe(self):
        choices = {self.tenants.customer: {"events": events.CHOSEN_EVENTS}}
        tenants = [
            {"name": tenant, "subscriptions": {self.name: choices.get(tenant, {})}}
            for tenant in self.tenants
        ]
        self.stage.call("PatchTenants", destination=ROUTE, tenants=tenants)

    def _apply_customers_settings(self):
        """Other processes learn of a tenant's settings at their next poll, after about a second. So
        call this before the story's erasures, which take longer, and never in `release`."""
        customer = self.tenants.customer
        self.stage.call("SetPlan", tenant=customer, document=json.dumps(events.PLAN))
        rules = {"http": events.CUSTOMERS_RULES} if "http" in self.destination() else {}
        self.stage.patch(
            self.name, customer, filter=events.CUSTOMERS_FILTER, delete_waiting=True, **rules
        )

    def _is_drained(self):
        return all(self.stage.is_drained(self.name, tenant) for tenant in self.tenants)

    def _drain(self):
        self.stage.wait(self._is_drained, self._explanation)

    def _explanation(self):
        return self.stage.call("Explain", destination=self.name)["sentence"]

    def _dead_letters(self, tenant):
        pages = self.stage.pages("ListDeadLetters", destination=self.name, tenant=tenant)
        return names_in(json.dumps(pages))


class Consumers(WayOut):
    """Takes turns among the three calls that lease messages."""

    covers = (
        *("call: Lease", "call: Receive", "call: SettleAndReceive"),
        *("command: consume", "command: work"),  # They use Lease, through the same consumer.
        *("web: messages.receive", "web: messages.settle_and_receive"),
    )

    def release(self):
        self._payloads, self._has_failed = defaultdict(list), False
        self.stage.call("ResumeDelivery", destination=self.name)

        def has_taken_all():
            for take_one in (self._lease, *[self._receive, self._settle_and_receive] * 3):
                take_one()
            return self._is_drained()

        with self.stage.client(self.stage.hub.token) as self._client:
            self.stage.wait(has_taken_all, self._explanation)

    def output(self, tenant):
        text = "\n".join(self._payloads[tenant])
        return Output(names_in(text), self._dead_letters(tenant), text)

    def _accepts(self, tenant, payload):
        if events.STEPS[0].name in names_in(payload) and not self._has_failed:
            self._has_failed = True
            return False
        self._payloads[tenant].append(payload)
        self.acknowledged[tenant] += 1
        return True

    def _lease(self):
        with self._client.consumer(self.name, run_messages_max=1) as consumer:
            if message := consumer.next_message(timeout=0.5):
                accepted = self._accepts(message.tenant, message.payload.decode())
                message.ack() if accepted else message.retry()

    def _receive(self):
        self._settle(self.stage.call("receive", destination=self.name, wait="0.1s"))

    def _settle_and_receive(self):
        receive = {"destination": self.name, "wait": "0.1s"}
        self._settle(self.stage.call("settle-and-receive", receive=receive))

    def _settle(self, received):
        for one in received["messages"]:
            outcome = "ack" if self._accepts(one["tenant"], one["message"]["text"]) else "retry"
            self.stage.call("settle", handles=[one["handle"]], outcome=outcome)


class Requests(WayOut):
    """Each tenant has its own URL. The receiver fails once on the first of the ordered events."""

    covers = ("command: dispatch",)

    def destination(self):
        http = {"url_per_tenant": True, "allow_private_addresses": True}
        return super().destination() | {"http": http | events.OPERATORS_RULES}

    def open(self, stage):
        super().open(stage)
        self._responding = threading.Lock()  # Each request has a thread, and they share the counts.
        self._forget_requests()
        self._listen()
        for tenant in self.tenants:
            self._connect(tenant)

    def output(self, tenant):
        text = "\n".join(self._requests[tenant])
        return Output(list(self._arrived[tenant]), self._dead_letters(tenant), text)

    def _listen(self):
        way, stage = self, self.stage

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"])).decode()
                self.send_response_only(way._respond(self.path[1:], str(self.headers), body))
                self.send_header("Content-Length", "0")
                self.end_headers()

        server = stage.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stage.stack.callback(server.shutdown)
        self._port = server.server_port

    def _connect(self, tenant):
        url = f"http://127.0.0.1:{self._port}/{tenant}"
        self.stage.patch(self.name, tenant, http={"url": url, "headers": {"X-Key": "a secret"}})

    def _forget_requests(self):
        self._requests, self._arrived = defaultdict(list), defaultdict(list)
        self._failures = [500]

    def _respond(self, tenant, headers, body):
        names = names_in(body)
        with self._responding:
            self._requests[tenant].append(headers + body)
            if events.STEPS[0].name in names and self._failures:
                return self._failures.pop()
            self._arrived[tenant] += names
            self.acknowledged[tenant] += len(names)
        return 200


class Batches(Requests):
    covers = ()

    def destination(self):
        destination = super().destination()
        # An envelope also has each event's key, id and headers.
        destination["http"]["batch"] = {"messages_max": 4, "wait": "0.1s", "envelope": True}
        return destination


class Redrives(Requests):
    """A broken filter makes dead letters of all events. The customer makes its real settings only
    afterwards, so that it is the redrive which has to apply them."""

    covers = ("call: RedriveDeadLetters", "command: dead-letter")
    counts_erased = False

    def prepare(self):
        self._subscribe()
        for tenant in self.tenants:
            self.stage.patch(self.name, tenant, filter="headers.missing == 'x'")

    def hold(self):
        self._drain()
        self._apply_customers_settings()
        for tenant in self.tenants.neighbour, self.tenants.second_source:
            self.stage.patch(self.name, tenant, "filter")

    def release(self):
        self._drain()
        self.repeat()

    def repeat(self):
        self.stage.call("RedriveDeadLetters", destination=self.name)
        self._drain()


class KeptReplay(Requests):
    """The events are delivered once. The customer makes its settings only afterwards, so that it is
    the replay which has to apply them."""

    covers = ("call: ReplayMessages",)
    counts_erased = False

    def destination(self):
        destination = super().destination()
        destination["policy"]["keep_delivered"] = "1h"
        return destination

    def prepare(self):
        self._subscribe()

    def hold(self):
        self._drain()
        self._apply_customers_settings()

    def release(self):
        self._drain()
        self._forget_requests()
        self.repeat()

    def repeat(self):
        self.stage.call("ReplayMessages", destination=self.name, request_id="once")
        self._drain()


class ArchiveReplay(Requests):
    """The tenants subscribe when their events are in the archive, and are then backfilled."""

    covers = ("command: replay", "command: archive")
    reads_archive = True

    def prepare(self):
        self._reports = {}
        self._apply_customers_settings()

    def release(self):
        self._subscribe()
        self._connect(self.tenants.leaver)  # Its erasure has removed its URL.
        for tenant in self.tenants:
            replay = "replay", self.name, tenant, "--whole-tenant", "--from", self.stage.archive
            self._reports[tenant] = json.loads(
                self.stage.command(*replay, "--since", "1d", "--yes", "-o", "json")
            )
        self._drain()

    def drops(self, tenant):
        """The command counts the events that it does not queue, in three sums."""
        report = self._reports[tenant]
        return super().drops(tenant) + Counter(
            filter=report["filtered"], opt_out=report["opted_out"], erasure=report["erased"]
        )
