"""Finds the protections that replacing a destination or a route would remove; see `removals`.

A protection is a setting without which events leak, are lost, or can no longer be verified. Giving
one another value is a choice, and no removal. But a list loses each entry that it leaves out, since
a file may predate that entry. Paths are the keys of policy files.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter

from spillway.broker.core import directory as d
from spillway.broker.core.tenant_settings import CREDENTIALS, FIELD_RULES, MAPPINGS, URLS
from spillway.broker.services.admin.convert.http_target import http_proto
from spillway.broker.services.admin.convert.removals import Removal
from spillway.contract.field_paths import parts_of
from spillway.contract.http.authentication import logins_of
from spillway.contract.http.fields import is_set
from spillway.contract.http.origins import origin_of
from spillway.contract.http.rotation import end_seconds
from spillway.contract.http.sealed import signing_secret_id
from spillway.v1.admin_service_pb2 import HttpTarget, Route
from spillway.v1.http_pb2 import Endpoint

# A refusal names this many entries of a list, so that it stays readable and fits a gRPC status.
NAMED_MAX = 5
NAME_CHARACTERS_MAX = 80
# The settings that are removed by becoming empty, with what they do.
_HTTP_SETTINGS = {
    "mapping.filter": "the filter that chooses the events to send",
    "mapping.body": "the mapping that chooses the fields to send",
    "signature.header": "the signature in a format of your own",
    "svix_headers": "the signature under Svix's header names",
    "omit_message_headers": "the rule that omits the headers of messages",
    "warehouse_routes": "the choice of the routes to load",
    "warehouse_filter": "the filter that chooses the events to load",
}


def destination_removals(
    before: d.Destination | None, wanted: d.Destination, now: float, *, move: bool
) -> Iterator[Removal]:
    """Yields what is lost if `wanted` takes the place of `before`. `now` is in seconds, and `move`
    says that a new URL belongs to the same receiver."""
    if before is None:
        return
    old, new = before.policy, wanted.policy
    if names := _lost(old.consent_categories, new.consent_categories):
        yield Removal("consent_categories", f"the need for consent to {names}")
    if names := _lost(old.segment_names, new.segment_names):
        yield Removal("segment_names", f"the opt-out of events under the name {names}")
    if old.segment_all and not new.segment_all:
        yield Removal("segment_all", f'the rule to {old.segment_all} "All": false in events')
    if old.needs and not new.needs:
        yield Removal("needs", "the list of settings that each tenant must provide")
    # An older client does not know this mark, and writes the needs back without it.
    for part, need in sorted(old.needs.items()):
        if need.host and part in new.needs and not new.needs[part].host:
            yield Removal(f"needs.{part}.host", "the rule that keeps credentials with their host")
    if old.keep_delivered_ms and not new.keep_delivered_ms:
        yield Removal("keep_delivered", "the delivered messages that are retained for replays")

    if before.http is None:
        return
    if wanted.http is None and before.traits & (URLS | CREDENTIALS | MAPPINGS | FIELD_RULES):
        yield Removal("http", "delivery by HTTP, and so the effect of tenants' URLs and rules")
    old_http = http_proto(before.http, secrets=True)
    new_http = HttpTarget() if wanted.http is None else http_proto(wanted.http, secrets=True)
    yield from _of_http(old_http, new_http)
    yield from _of_signing(old_http, new_http, now)
    # Another receiver is not meant to get the credentials; see `shared_origin`.
    if move or origin_of(old_http.url) == origin_of(new_http.url):
        yield from omitted_credentials(old_http, new_http)
    # As long as there is `http`, nodes keep the key.
    if wanted.http is None and old_http.hash_key:
        yield Removal("http.hash_key", "the key with which fields are hashed")


def omitted_credentials(
    old: HttpTarget | Endpoint, new: HttpTarget | Endpoint
) -> Iterator[Removal]:
    """Yields the headers, values and kinds of authentication that only `old` has. Any header or
    value may be a credential."""
    headers = {name.lower() for name in new.headers}
    lost = [f"headers.{name}" for name in sorted(old.headers) if name.lower() not in headers]
    lost += [f"values.{name}" for name in sorted({*old.values} - {*new.values, *new.secrets})]
    lost += [login.name for login in logins_of(old) if not is_set(new, login.name)]
    if old.tls.certificate and not new.tls.certificate:
        lost.append("tls")
    for path in lost:
        yield Removal(f"http.{path}", "a setting that the receiver may need")


def _of_http(old: HttpTarget, new: HttpTarget) -> Iterator[Removal]:
    dropped = _paths(new.drop_fields)
    if names := _lost(_paths(old.drop_fields), dropped):
        yield Removal("http.drop_fields", f"the rule that drops {names}")
    # Dropping a field hides more than hashing it.
    if names := _lost(_paths(old.hash_fields), [*_paths(new.hash_fields), *dropped]):
        yield Removal("http.hash_fields", f"the rule that hashes {names}")
    if names := _lost(old.withhold_from_tenants, new.withhold_from_tenants):
        yield Removal("http.withhold_from_tenants", f"the rule that withholds {names}")
    for name, what in _HTTP_SETTINGS.items():
        if attrgetter(name)(old) and not attrgetter(name)(new):
            # A signature always has a header, and goes only as a whole.
            yield Removal(f"http.{name.removesuffix('.header')}", what)


def _of_signing(old: HttpTarget, new: HttpTarget, now: float) -> Iterator[Removal]:
    """A file that predates a rotation lacks the new secret, so it cannot bring back the old one."""
    ends = {name: end_seconds(text) for name, text in old.signing_secret_ends.items()}
    kept = [signing_secret_id(secret) for secret in new.signing_secrets]
    lost = {signing_secret_id(secret) for secret in old.signing_secrets}.difference(kept)
    if any(name not in ends or ends[name] > now for name in lost):
        yield Removal("http.signing_secrets", "a secret that signs requests")
    # The first secret never ends; see `signing_ends`.
    elif kept and kept[0] in ends:
        yield Removal("http.signing_secrets", "the expiry of a signing secret that was rotated")


def route_removals(before: Route, wanted: Route, subscribed: Collection[str]) -> Iterator[Removal]:
    """Yields what is lost if `wanted` takes the place of `before`. `subscribed` names the targets
    that it leaves out and that have subscribers."""
    targets = {target.destination: target for target in wanted.targets}
    for old in before.targets:
        name, new = old.destination, targets.get(old.destination)
        if new is None:
            if name in subscribed:
                yield Removal(f"targets.{name}", f"the target {name!r}, which has subscribers")
            continue
        if old.filter and not new.filter:
            yield Removal(f"targets.{name}.filter", f"the filter of the target {name!r}")
        if old.by_subscription and not new.by_subscription:
            yield Removal(
                f"targets.{name}.by_subscription",
                f"the need to subscribe to {name!r}, which would get the messages of all tenants",
            )


def _paths(rules: Iterable[str]) -> list[str]:
    """A rule may join several paths, and writing them one by one removes nothing."""
    return [path for rule in rules for path in parts_of(rule) or [rule]]


def _lost(old: Iterable[str], new: Iterable[str]) -> str:
    """Names the entries that only `old` has; "" if there are none."""
    lost = sorted(set(old).difference(new))
    named = ", ".join(repr(name[:NAME_CHARACTERS_MAX]) for name in lost[:NAMED_MAX])
    return named + (f" and {len(lost) - NAMED_MAX} more" if len(lost) > NAMED_MAX else "")
