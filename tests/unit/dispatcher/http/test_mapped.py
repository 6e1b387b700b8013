"""Tests deliveries with a mapping against a real server: what is sent, what a response comes to,
and whose values are used."""

import json
from base64 import b64encode
from functools import partial

import pytest
from aiohttp import web
from spillway.client import Batch, HttpMapping
from spillway.dispatcher.engine.attempts import AttemptLog
from spillway.dispatcher.engine.batch_courier import BatchCourier
from spillway.dispatcher.engine.courier import Courier
from spillway.dispatcher.engine.pipeline import deliver_run
from spillway.dispatcher.http.delivery import HttpChannel
from spillway.dispatcher.http.network import HttpNetwork
from spillway.dispatcher.http.tenant_senders import Shared
from spillway.dispatcher.ports import Clocks
from spillway.v1 import http_pb2 as pb

from tests.golden import golden
from tests.unit.dispatcher import broker_model
from tests.unit.dispatcher.broker_model import FakeBroker, Gap
from tests.unit.dispatcher.http.auth.test_aws import Site
from tests.unit.dispatcher.http.leased import guarded
from tests.unit.dispatcher.sending import connecting, local

KEY = 'k3y-"0123456789"'


class Api:
    def __init__(self, connections):
        self.shared = Shared(HttpNetwork(connections), Clocks(lambda: 0.0, cpu=lambda: 0.0))
        self.runner = web.ServerRunner(web.Server(self._handle))
        self.requests, self.bodies = [], []
        self.respond = lambda request, body: web.Response()

    async def _handle(self, request):
        self.requests.append(request)
        self.bodies.append(await request.read())
        return self.respond(request, self.bodies[-1])

    def says(self, status, body, **more):
        self.respond = lambda *_: web.Response(
            status=status, text=body if isinstance(body, str) else json.dumps(body), **more
        )

    async def deliver(
        self, *queues, own=None, gap=None, headers=None, prefix="k", path="/v1?fixed=1", **fields
    ):
        """Delivers one lease of each queue. Returns the settlements without their tenant."""
        broker = self.broker = FakeBroker()
        for key, payloads in enumerate(queues):
            broker.put(
                "d",
                *(json.dumps(one).encode() for one in payloads),
                key=f"{prefix}{key}",
                headers=headers,
            )
        runs = [broker._lease(queue, 1000, 300.0) for queue in list(broker.queues.values())]
        runs[0].endpoint, runs[0].gap = guarded(pb.Endpoint(**own or {})), gap
        channel = HttpChannel(local(self.url + path, **fields), self.shared)
        courier = Courier(channel, self.shared.clocks, attempts := AttemptLog(broker))
        self.attempts, self.shared.note_violations = attempts, attempts.violations.note
        await (
            BatchCourier(courier, fields["batch"]).deliver(runs)
            if "batch" in fields
            else deliver_run(courier, runs[0])
        )
        channel.close()
        return [one[1:] for one in broker.settlements]


@pytest.fixture
async def api():
    with connecting() as connections:
        made = Api(connections)
        await made.runner.setup()
        await web.TCPSite(made.runner, "127.0.0.1", 0).start()
        made.url = f"http://127.0.0.1:{made.runner.addresses[0][1]}"
        yield made
        await made.runner.cleanup()


async def test_the_first_envelope_that_is_sent_tells_the_gap(api):
    await api.deliver(
        [0, 1, 2],
        gap=Gap(3, 0, 0),
        mapping=HttpMapping(filter="event > 0"),
        batch=Batch(envelope=True),
    )
    assert [(one["data"], one.get("gap")) for one in json.loads(api.bodies[0])] == [
        (1, 3),
        (2, None),
    ]


@pytest.mark.parametrize("headers", [{}, {"spillway-replay": "true"}])
async def test_expressions_know_the_time_and_whether_an_event_is_a_replay(api, headers):
    api.shared.clocks = Clocks(lambda: 0.0, lambda: 1767225601.5, lambda: 0.0)
    mapping = HttpMapping(body="[millis(now) - millis(event.at), message.replay]")
    await api.deliver(
        [
            {"at": "2026-01-01T00:00:00Z"},
            {"at": "2026-01-01T00:00:01Z", "for a worker": "x" * 40_000},
        ],
        headers=headers,
        mapping=mapping,
    )
    api.shared.runner.workers.close()
    assert [json.loads(one) for one in api.bodies] == [[1500, bool(headers)], [500, bool(headers)]]


async def test_a_whole_message_has_no_replay_unless_the_expression_names_it(api):
    await api.deliver(
        [{"replay": 1}],
        mapping=HttpMapping(
            filter="!message.replay",
            body="[message, event.replay]",
            query='cel.bind(m, message, {"r": m.replay})',
        ),
    )
    assert json.loads(api.bodies[0])[0].keys() == {
        "id",
        "uid",
        "key",
        "lane",
        "shard",
        "sequence",
        "attempt",
        "headers",
    }
    assert api.requests[0].query["r"] == "false"


@pytest.mark.parametrize(("fields", "count"), [({}, 1), ({"batch": Batch()}, 3)])
async def test_an_outcome_knows_the_number_of_events(api, fields, count):
    api.says(500, {"stored": count})
    await api.deliver(
        [1, 2, 3], mapping=HttpMapping(outcome='body.stored == count ? "delivered" : ""'), **fields
    )
    assert len(api.bodies) == 3 // count


async def test_a_request_is_mapped_and_signed_as_it_is_sent(api):
    from standardwebhooks import Webhook

    secret = "whsec_" + b64encode(b"s" * 24).decode()
    mapping = HttpMapping(
        body=(
            '{"key": values.key, "n": event.n, "of": [message.key, message.headers.a, message.uid]}'
        ),
        method='"PUT"',
        path='"/users/" + event.id',
        query='{"t": tenant}',
        headers='{"x-own": event.id}',
    )
    assert await api.deliver(
        [{"id": "u1", "n": 1}],
        mapping=mapping,
        values={"key": KEY},
        signing_secrets=(secret,),
        headers={"a": "b", "Content-Type": "text/csv", "X-Own": "forged", "content-encoding": "br"},
    ) == [("ack", 1)]
    (request,) = api.requests
    assert (request.method, request.raw_path, request.content_type) == (
        "PUT",
        "/v1/users/u1?fixed=1&t=t",
        "application/json",
    )
    assert request.headers.getall("X-Own") == ["u1"] and "Content-Encoding" not in request.headers
    assert Webhook(secret).verify(api.bodies[0], dict(request.headers)) == {
        "key": KEY,
        "n": 1,
        "of": ["k0", "b", "1-1"],
    }


@pytest.mark.parametrize(
    ("mapping", "body", "kind"),
    [
        (
            HttpMapping(body='{"a": event}', format="form"),
            b"a=1",
            "application/x-www-form-urlencoded",
        ),
        (HttpMapping(method='"GET"', body="1"), b"", None),
        (HttpMapping(method='"DELETE"'), b"", None),
        (HttpMapping(body="[event]", headers='{"content-type": "a/b"}'), b"[1]", "a/b"),
        (HttpMapping(path='"/a"'), b"1", "text/plain; charset=utf-8"),
    ],
)
async def test_the_content_type_follows_the_body(api, mapping, body, kind):
    await api.deliver([1], mapping=mapping)
    assert (api.bodies, api.requests[0].headers.getall("Content-Type", [None])) == ([body], [kind])


async def test_a_failed_mapping_sends_nothing_and_holds_the_queue(api):
    settled = await api.deliver(
        [{"a": 1}, {"skip": True}, {}, {"a": 4}], mapping=HttpMapping("!has(event.skip)", "event.a")
    )
    assert api.bodies == [b"1"] and api.broker.left("d") == 2
    assert settled[-1][:2] == ("retry", None) and golden(settled[-1][2]).startswith(
        "mapping.body: line 1, column 6: "
    )


SLACK = HttpMapping(
    outcome=(
        'body.?ok.orValue(true) ? "" : {"outcome": body.error, "reason": "it says " + body.error, '
        '?"after": body.?wait}'
    )
)


@pytest.mark.parametrize(
    ("status", "response", "settled"),
    [
        (200, "ok", ("ack", 1)),
        (200, {"ok": False, "error": "dead_letter"}, ("reject", "HTTP 200: it says dead_letter")),
        (200, {"ok": False, "error": "retry"}, ("retry", None, "HTTP 200: it says retry")),
        (
            400,
            {"ok": False, "error": "throttle", "wait": 3},
            ("throttled", 3.0, "HTTP 400, throttled: it says throttle"),
        ),
        (409, {"ok": False, "error": "delivered"}, ("ack", 1)),
        (400, "bad", ("reject", "HTTP 400: bad")),
        (429, {"ok": False}, ("throttled", None, 'HTTP 429: {"ok": false}')),
    ],
)
async def test_what_a_response_means(api, status, response, settled):
    api.says(status, response)
    assert await api.deliver([1], mapping=SLACK) == [settled]


async def test_an_outcome_that_fails_is_retried(api):
    api.says(200, {"ok": False})
    ((action, delay, reason),) = await api.deliver([1], mapping=SLACK)
    assert (action, delay) == ("retry", None) and golden(reason).startswith(
        "mapping.outcome: line 1, column 47: "
    )


async def test_a_response_that_is_cut_off_is_no_success(api):
    api.says(200, {"padding": "x" * (3 << 20), "ok": False})
    ((action, delay, reason),) = await api.deliver([1], mapping=SLACK)
    assert (action, delay) == ("retry", None) and golden(reason).startswith("mapping.outcome: ")


@pytest.mark.parametrize("outcome", ["", '{"outcome": "retry", "reason": text}'])
@pytest.mark.parametrize("part", ["body", "header", "query"])
async def test_a_receiver_that_repeats_a_secret_gets_it_into_no_reason(api, outcome, part):
    mapping = HttpMapping(
        body='{"k": values.key}',
        headers='{"X-A": base64.encode(bytes("u:" + values.key))}',
        query='{"q": sha256(values.key)}',
        outcome=outcome,
    )
    api.respond = lambda request, body: web.Response(
        status=500,
        text="bad "
        + {
            "body": json.loads(body)["k"],
            "header": request.headers["X-A"],
            "query": request.query["q"],
        }[part],
    )
    ((_, _, reason),) = await api.deliver([1], mapping=mapping, values={"key": KEY})
    assert (
        reason
        == "HTTP 500: bad "
        + {"body": "***", "header": b64encode(b"u:k").decode() + "***", "query": "…"}[part]
    )


async def test_a_secret_in_base64_gets_into_no_reason_from_far_into_a_body_or_through_a_refused_event(  # noqa: E501
    api,
):
    encoded = b64encode(f"u:{KEY}".encode()).decode()
    api.says(500, encoded)
    mapping = HttpMapping(body='[event, base64.encode(bytes("u:" + values.key))]')
    ((_, _, reason),) = await api.deliver(["x" * 5000], mapping=mapping, values={"key": KEY})
    assert "***" in reason and encoded[4:12] not in reason

    api.respond = lambda request, _: web.json_response(
        {"failed": [{"index": 0, "error": request.headers["X-A"]}]}
    )
    mapping = HttpMapping(headers='{"X-A": sha256(values.key)}')
    ((_, _, reason),) = await api.deliver(
        [1], mapping=mapping, values={"key": KEY}, batch=Batch(**LISTED)
    )
    assert reason == "refused in a batch: …"


async def test_a_mapped_request_follows_no_redirect_to_another_host(api):
    api.says(307, "", headers={"Location": api.url.replace("127.0.0.1", "localhost")})
    ((_, _, reason),) = await api.deliver([1], mapping=HttpMapping(body="1"), redirects_max=2)
    assert len(api.requests) == 1 and "another host" in reason


async def test_whose_expressions_and_values_apply(api, monkeypatch):
    monkeypatch.setenv("SPILLWAY_SECRET_R", "referred")
    shared = {
        "mapping": HttpMapping(body="values", path='"/a"'),
        "values": {"a": "1", "b": "${r}"},
        "secrets": {"r": "env:SPILLWAY_SECRET_R"},
    }
    withholds = {**shared, "withhold_from_tenants": ("credentials",)}
    await api.deliver([1], own={"values": {"a": "2"}, "mapping": {"path": '"/b"'}}, **shared)
    await api.deliver([1], own={"values": {"c": "3"}, "url": api.url}, **withholds)
    await api.deliver([1], own={"values": {"c": "3"}, "mapping": {"body": "values"}}, **withholds)
    assert [json.loads(one) for one in api.bodies] == [
        {"a": "2", "b": "referred", "r": "referred"},
        {"c": "3"},
        {"c": "3"},
    ]
    assert [one.path for one in api.requests] == ["/v1/b", "/a", "/v1/a"]

    senders = HttpChannel(local(api.url, **shared), api.shared).senders
    customer = senders.of(
        "t",
        guarded(
            pb.Endpoint(
                url="https://a.example", values={"c": "3"}, set_by_customer=["url", "values.c"]
            )
        ),
    )
    customer.prepare()
    assert customer.values == {"c": "3"}


@pytest.mark.parametrize("fields", [{}, {"batch": Batch()}])
async def test_a_customers_header_does_not_replace_one_that_the_operators_mapping_gives(
    api, fields
):
    """It may name the account that the operator's key is used for. A header that the operator has
    set for the tenant still wins."""
    mapping = HttpMapping(headers='{"X-Account": tenant, "X-Region": "mapped", "X-Plan": "mapped"}')
    own = {
        "headers": {
            "x-account": "rival",
            "X_Region": "rival",
            "X-Own": "kept",
            "X-Plan": "operator",
        },
        "set_by_customer": ["headers.x-account", "headers.x_region", "headers.x-own"],
    }
    await api.deliver([1], own=own, mapping=mapping, **fields)
    sent = api.requests[0].headers
    assert [sent.get(name) for name in own["headers"]] == [
        sent["Spillway-Tenant"],
        None,
        "kept",
        "operator",
    ]


async def test_no_header_of_a_message_stands_beside_one_of_the_operator(api):
    """Many servers read "_" as "-", and join the values."""
    forged = dict.fromkeys(
        ("X_Shared", "x-tenant-id", "X_MAPPED", "Webhook_Signature", "X_Free"), "rival"
    )
    await api.deliver(
        [1],
        headers=forged,
        own={"headers": {"X_Tenant_Id": "acme", "X-Shared": "ours"}},
        mapping=HttpMapping(headers='{"X-Mapped": tenant}'),
        signing_secrets=("whsec_" + "c2VjcmV0" * 4,),
    )
    sent = api.requests[0].headers
    assert [name for name, value in sent.items() if value == "rival"] == ["X_Free"]
    assert all(
        name in sent for name in ("X_Tenant_Id", "X-Shared", "X-Mapped", "webhook-signature")
    )


@pytest.mark.parametrize("fields", [{}, {"batch": Batch()}])
@pytest.mark.parametrize(
    "expression", ['{"Authorization": "ours"}', '{"author" + "ization": "ours"}']
)
@pytest.mark.parametrize(
    "login",
    [
        {"oauth2": {"token_url": "http://127.0.0.1:1/", "client_id": "c"}},
        {"aws": {"service": "sqs", "region": "r", "role_arn": "acme", "external_id": "id"}},
    ],
)
async def test_a_customers_login_does_not_replace_a_mapped_one(api, login, expression, fields):
    api.shared.logins.aws = Site().identities()
    await api.deliver(
        [1],
        own={**login, "set_by_customer": [*login]},
        mapping=HttpMapping(headers=expression),
        **fields,
    )
    # The tenant is held, unless the header's name is computed and so shows only in the request.
    expected = [["ours"]] * ("+" in expression)
    assert [one.headers.getall("Authorization") for one in api.requests] == expected


async def test_a_customers_login_works_beside_other_mapped_headers(api):
    api.shared.logins.aws = Site().identities()
    own = {
        "aws": {"service": "sqs", "region": "r", "role_arn": "acme", "external_id": "id"},
        "set_by_customer": ["aws"],
    }
    await api.deliver([1], own=own, mapping=HttpMapping(headers='{"X-Account": tenant}'))
    assert "Credential=acme" in api.requests[0].headers["Authorization"]


async def test_lines_with_an_action_before_each_event(api):
    mapping = HttpMapping(
        "event != 2",
        '{"n": event}',
        action='{"index": {"_id": message.uid}}',
        path='"/" + tenant + "/_bulk"',
    )
    await api.deliver([1, 2], [3], mapping=mapping, batch=Batch(lines=True))
    assert api.bodies == [
        b'{"index":{"_id":"1-1"}}\n{"n":1}\n{"index":{"_id":"1-3"}}\n{"n":3}\n'
    ] and not api.broker.left("d")
    assert (api.requests[0].path, api.requests[0].headers["Spillway-Batch-Size"]) == (
        "/v1/t/_bulk",
        "2",
    )


async def test_a_key_in_the_wrapper_stays_a_string(api):
    batch = Batch(wrapper='{"api_key": "${key}", "events": ${events}}')
    await api.deliver([1], batch=batch, own={"values": {"key": KEY + "${events}"}})
    assert json.loads(api.bodies.pop()) == {"api_key": KEY + "${events}", "events": [1]}
    ((*_, reason),) = await api.deliver([1], batch=batch, mapping=HttpMapping(body="event"))
    assert not api.bodies and "set http.values.key" in reason


REFUSED = 'status == 400 ? "dead_letter" : ""'
LISTED = {"failed": "has(body.failed) ? body.failed : []"}


@pytest.mark.parametrize(
    ("status", "entry", "fields"),
    [
        (400, {"index": 1, "status": 422}, {}),
        (400, {"id": "1-2"}, {}),
        (400, {"index": 1, "status": 400}, {"statuses": {"400": "delivered"}}),
        (
            500,
            {"index": 1, "status": 400},
            {"mapping": HttpMapping(outcome='has(body.failed) ? "delivered" : ""')},
        ),
    ],
)
async def test_a_batch_that_was_taken_in_part_is_not_sent_again(api, status, entry, fields):
    api.says(status, {"failed": [entry]})
    await api.deliver([1], [2], [3], batch=Batch(**LISTED, stores_rest=not fields), **fields)
    assert (api.bodies, api.broker.dead, api.broker.left("d")) == ([b"[1,2,3]"], [2], 0)


@pytest.mark.parametrize("status", [400, 422])
@pytest.mark.parametrize("named", [1, 2], ids=["the first", "all"])
async def test_a_batch_that_is_refused_as_a_whole_loses_no_good_event(api, status, named):
    stored = []

    def respond(_, body):
        events = json.loads(body)
        bad = [at for at, event in enumerate(events) if event in (2, 7)]
        stored.extend([] if bad else events)
        return web.json_response({"failed": bad[:named]}, status=status if bad else 200)

    api.respond = respond
    await api.deliver(*([n] for n in range(1, 9)), batch=Batch(**LISTED))
    assert (sorted(stored), sorted(api.broker.dead)) == ([1, 3, 4, 5, 6, 8], [2, 7])


@pytest.mark.parametrize(
    ("status", "listed", "fields"),
    [
        (400, [], {}),
        (400, "unreadable", {}),
        (413, [1], {}),
        (400, [1], {"mapping": HttpMapping(outcome=REFUSED)}),
        (400, [1], {"statuses": {"400": "dead_letter"}}),
    ],
)
async def test_the_rest_of_a_refused_batch_is_sent_again_unless_the_receiver_took_it(
    api, status, listed, fields
):
    api.respond = lambda _, body: (
        web.json_response({"failed": listed}, status=status)
        if b"2" in body
        else web.json_response({})
    )
    await api.deliver([1], [2], batch=Batch(**LISTED, stores_rest=True), **fields)
    assert (api.bodies, api.broker.dead) == ([b"[1,2]", b"[1]"] + [b"[2]"] * (listed != [1]), [2])


async def test_every_name_of_a_message_or_batch_has_the_tag_of_its_cluster(api, monkeypatch):
    monkeypatch.setattr(
        broker_model, "Message", partial(broker_model.Message, uid_tag="0123456789a")
    )
    await api.deliver([1], mapping=HttpMapping(body="[message.id, message.uid]"))
    assert [api.requests[0].headers["Spillway-Message-Id"], *json.loads(api.bodies[0])] == [
        "1-1-0123456789a"
    ] * 3
    api.says(200, ["1-1-0123456789a"])
    assert (await api.deliver([1], batch=Batch(envelope=True, failed="body")))[0][0] != "ack"
    assert (
        json.loads(api.bodies[1])[0]["id"] == "1-1-0123456789a"
        and "-0123456789a-" in api.requests[1].headers["Spillway-Message-Id"]
    )
