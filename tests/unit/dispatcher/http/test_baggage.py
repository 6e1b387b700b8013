"""Tests that no receiver gets the baggage that producers add for their own handlers."""

import pytest
from spillway.client import Batch, HttpMapping

from tests.unit.dispatcher.http import test_mapped

api = test_mapped.api
ALL_HEADERS = HttpMapping(body='{"headers": message.headers}')


@pytest.mark.parametrize(
    "form",
    [
        {},
        {"batch": Batch(envelope=True)},
        {"mapping": ALL_HEADERS},
        {"batch": Batch(), "mapping": ALL_HEADERS},
    ],
    ids=["single", "envelope", "mapping", "mapped batch"],
)
async def test_a_request_has_the_other_headers_but_no_baggage(api, form):
    await api.deliver([{}], headers={"origin": "shop", "spillway-baggage": "user=ada"}, **form)
    request = f"{dict(api.requests[0].headers)} {api.bodies}"
    assert "shop" in request and "user=ada" not in request
