"""Tests the producer behind a proxy that limits the size of a stream."""

from __future__ import annotations

import pytest
from spillway.client import Record
from spillway.client.producer.producer import _Stream

from tests.unit.client.fake_broker import FakeNode
from tests.unit.client.serving import serving

BODY_BYTES_MAX = 1 << 20  # nginx's `client_max_body_size`, which counts a whole stream


@pytest.mark.parametrize(("count", "size"), [(1500, 1000), (3, 700_000)])
async def test_each_stream_gets_a_response_before_a_proxy_may_cut_it(monkeypatch, count, size):
    """The node ends every stream after its first response. So the burst is stored only if each new
    stream makes progress, and a proxy allows that only if the stream begins with little."""
    unanswered: list[int] = []  # the bytes that streams have written before their first response
    fill, produce = _Stream.fill, FakeNode.Produce

    def measured(stream):
        request = fill(stream)
        if request is not None and not stream.got_response:
            unanswered.append(sum(len(one.frame) for one in (*stream.in_flight, request)))
        return request

    async def cut(node, requests, context):
        async def first():
            yield await anext(requests)

        await produce(node, first(), context)

    monkeypatch.setattr(_Stream, "fill", measured)
    monkeypatch.setattr(FakeNode, "Produce", cut)
    payloads = [b"%*d" % (size, n) for n in range(count)]
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send_many([Record("d", payload) for payload in payloads])
    assert cluster.stored("d") == payloads
    assert max(unanswered) < BODY_BYTES_MAX
