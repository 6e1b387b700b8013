"""Tests on one node how the header, the prefix and the request format of an OAuth login are
checked."""

from __future__ import annotations

import pytest
from spillway.broker.services.admin.convert.inherited_credentials import tenant_warnings
from spillway.contract.http.customers import conflicting_parts
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_secrets import OWNERS, URL, put

LOGIN = {"token_url": "https://login.example/token", "client_id": "me"}
SHOP = {**LOGIN, "token_header": "X-Shop"}


@OWNERS
@pytest.mark.parametrize(
    ("name", "value"),
    [("request_format", "json"), ("token_header", "X-Shop"), ("token_prefix", "Zoho-oauthtoken")],
)
async def test_each_is_stored(leader, tenant, name, value):
    http = {"url": URL, "oauth2": {**LOGIN, name: value}}
    read = await put(leader, tenant, http)
    assert getattr(read.oauth2, name) == value and await put(leader, tenant, read) == read


@OWNERS
@pytest.mark.parametrize(
    ("login", "headers", "error"),
    [
        ({"token_header": "X-Shop:"}, {}, "token_header: must be one word"),
        ({"token_prefix": "Key "}, {}, "token_prefix: must be one word"),
        ({"token_header": "Spillway_Tenant"}, {}, "token_header: is set by the dispatcher"),
        ({"request_format": "xml"}, {}, "request_format: 'xml' is not"),
        (SHOP, {"x-shop": "1"}, "sets the X-Shop header"),
    ],
)
async def test_what_cannot_be_sent_is_refused(leader, tenant, login, headers, error):
    with pytest.raises(Refused, match=error):
        await put(leader, tenant, {"url": URL, "headers": headers, "oauth2": LOGIN | login})


@pytest.mark.parametrize(
    ("lent", "own", "refused"),
    [
        (
            {"oauth2": SHOP},
            {"headers": {"x_shop": "1"}, "set_by_customer": ["headers.x_shop"]},
            ["headers.x_shop"],
        ),
        ({"headers": {"X-Shop": "1"}}, {"oauth2": SHOP, "set_by_customer": ["oauth2"]}, ["oauth2"]),
        (
            {"mapping": {"headers": "{}"}},
            {"oauth2": SHOP, "set_by_customer": ["oauth2"]},
            ["oauth2"],
        ),
        ({"mapping": {"headers": "{}"}}, {"oauth2": LOGIN, "set_by_customer": ["oauth2"]}, []),
        *(
            (
                {"mapping": {"headers": headers}},
                {"oauth2": LOGIN, "aws": {}, "set_by_customer": ["oauth2", "aws"]},
                refused,
            )
            for headers, refused in (
                (
                    '{"A": 1, "authorization" : "Bearer " + values.?t.orValue("none")}',
                    ["oauth2", "aws"],
                ),
                ('{"X-Authorization": 1}', []),
                ('has(values.t) ? {"Authorization": values.t} : {}', []),
            )
        ),
        ({"headers": {"X-Other": "1"}}, {"oauth2": SHOP, "set_by_customer": ["oauth2"]}, []),
    ],
)
def test_a_customer_cannot_replace_a_header_of_the_operator_by_way_of_a_token(lent, own, refused):
    assert conflicting_parts(Endpoint(**own), HttpTarget(url=URL, **lent)) == refused


def test_a_tenants_url_that_lacks_the_token_is_warned_of():
    http, own = HttpTarget(url=URL, oauth2=SHOP), "https://own.example/"
    assert "OAuth token" in tenant_warnings(http, Endpoint(url=own))[0]
    assert not tenant_warnings(http, Endpoint(url=own, headers={"x-shop": "own"}))
