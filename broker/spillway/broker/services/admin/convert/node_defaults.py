"""Fills in those defaults of a destination that depend on the version that it replaces.

A new destination gets today's default, and an existing one keeps an earlier default that it has
(`Field.kept`). They are filled in before the destination is stored, so replicas decide nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from spillway.broker.core import directory as d
from spillway.broker.core import features
from spillway.contract.limits import CONCURRENCY, EVENT_DEDUP_MS
from spillway.v1 import admin_service_pb2 as pb


def with_defaults(
    given: pb.Destination, before: d.Destination | None, has_level: Callable[[int], bool]
) -> pb.Destination:
    """Returns a copy of a destination, with these defaults for what it leaves out. A default that
    the cluster's feature level does not allow is left out, so that it causes no refusal."""
    filled = pb.Destination()
    filled.CopyFrom(given)
    had_a_day = before is not None and before.policy.dedup_ms == EVENT_DEDUP_MS
    if had_a_day and not given.policy.dedup_window.ToNanoseconds():
        filled.policy.dedup_window.FromMilliseconds(EVENT_DEDUP_MS)
    if given.HasField("http"):
        _fill_http(filled.http, None if before is None else before.http, has_level)
    return filled


def _fill_http(
    http: pb.HttpTarget, before: d.HttpTarget | None, has_level: Callable[[int], bool]
) -> None:
    if not http.concurrency_max and (before is None or before.concurrency_max != CONCURRENCY):
        http.concurrency_auto |= has_level(features.AUTO_CONCURRENCY)
    if http.oauth2.authorization_url and not http.oauth2.HasField("own_redirect_uri"):
        # The URI that the destination has used so far is registered at its provider.
        earlier = pb.HttpTarget.FromString(b"" if before is None else before.delivery).oauth2
        is_new = not earlier.authorization_url and has_level(features.CODE_EXCHANGES)
        http.oauth2.own_redirect_uri = is_new or earlier.own_redirect_uri
