"""Fills in those defaults of a destination that depend on the version that it replaces.

A new destination gets today's default, and an existing one keeps an earlier default that it has
(`Field.kept`). They are filled in before the destination is stored, so replicas decide nothing.
"""

from __future__ import annotations

from spillway.broker.core import directory as d
from spillway.contract.limits import CONCURRENCY, EVENT_DEDUP_MS
from spillway.v1 import admin_service_pb2 as pb


def with_defaults(given: pb.Destination, before: d.Destination | None) -> pb.Destination:
    """Returns a copy of a destination, with these defaults for what it leaves out."""
    filled = pb.Destination()
    filled.CopyFrom(given)
    had_a_day = before is not None and before.policy.dedup_ms == EVENT_DEDUP_MS
    if had_a_day and not given.policy.dedup_window.ToNanoseconds():
        filled.policy.dedup_window.FromMilliseconds(EVENT_DEDUP_MS)
    if given.HasField("http"):
        _fill_http(filled.http, None if before is None else before.http)
    return filled


def _fill_http(http: pb.HttpTarget, before: d.HttpTarget | None) -> None:
    if not http.concurrency_max and (before is None or before.concurrency_max != CONCURRENCY):
        http.concurrency_auto = True
    if http.oauth2.authorization_url and not http.oauth2.HasField("own_redirect_uri"):
        # The URI that the destination has used so far is registered at its provider.
        earlier = pb.HttpTarget.FromString(b"" if before is None else before.delivery).oauth2
        http.oauth2.own_redirect_uri = not earlier.authorization_url or earlier.own_redirect_uri
