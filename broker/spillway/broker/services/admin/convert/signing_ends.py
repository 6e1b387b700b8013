"""Decides which signing secrets a target or endpoint has after a rotation, and keeps their ends
through other changes.

A secret's end is the time at which it stops signing. Until then it signs beside the new one, so
that the receiver can switch without refusing requests. Ends are stored by the secret's id, which is
the same in clear and sealed. The id INHERITED stands for the destination's secrets, which signed
for a tenant before it had its own.
"""

from __future__ import annotations

from spillway.broker.errors import RequestError
from spillway.broker.services.rpc.fields import entry
from spillway.contract.http.fields import PATHS
from spillway.contract.http.rotation import INHERITED, end_seconds, end_text
from spillway.contract.http.sealed import SIGNING, signing_secret_id
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

SECRETS_MAX = PATHS[SIGNING].most


def check_ends(field: str, http: Endpoint | HttpTarget) -> None:
    """Raises RequestError if an end is not a valid time.

    Dispatchers parse the stored ends to choose the secrets that sign (`still_signing`), and so does
    the next rotation. Both would raise ValueError.
    """
    for name, text in sorted(http.signing_secret_ends.items()):
        try:
            end_seconds(text)
        except ValueError:
            raise RequestError(
                entry(field, name), 'is not a time such as "2030-01-31T08:00:00Z"'
            ) from None


def keep_ends(http: Endpoint | HttpTarget, before: Endpoint | HttpTarget) -> None:
    """Gives each secret the end that it had, unless the change has one, and drops the ends of
    secrets that are gone. A secret that a file or a form gives again must still end."""
    ends = {**before.signing_secret_ends, **http.signing_secret_ends}
    http.ClearField("signing_secret_ends")
    if ends:
        # The first secret is the current one. It never gets an end, so some secret always signs.
        names = [signing_secret_id(secret) for secret in http.signing_secrets[1:]]
        # `contract.http.inheritance` adds the destination's secrets only while this end is there.
        # Without it, a tenant's first rotation would have no overlap.
        if http.signing_secrets and isinstance(http, Endpoint):
            names.append(INHERITED)
        http.signing_secret_ends.update({name: ends[name] for name in names if name in ends})


def rotate(
    http: Endpoint | HttpTarget, secret: str, now: float, overlap: float, inherits: bool = False
) -> None:
    """Puts a secret first, and ends the others after the overlap. Times are in seconds. `inherits`
    says that the destination's secrets sign for this tenant while it has none.

    Raises RequestError if there are too many. None is pushed out, as nobody knows which one the
    receiver uses."""
    new_id = signing_secret_id(secret)
    others = {
        name: old_secret
        for old_secret in http.signing_secrets
        if (name := signing_secret_id(old_secret)) != new_id
    }
    # A rotation may bring an end forward, but never extends the life of an old secret.
    ends = {
        name: min(now + overlap, end_seconds(http.signing_secret_ends[name]))
        if name in http.signing_secret_ends
        else now + overlap
        for name in others
    }
    if INHERITED in http.signing_secret_ends:
        ends[INHERITED] = min(now + overlap, end_seconds(http.signing_secret_ends[INHERITED]))
    elif inherits and not http.signing_secrets:
        ends[INHERITED] = now + overlap

    still_signing = [old_secret for name, old_secret in others.items() if ends[name] > now]
    if len(still_signing) >= SECRETS_MAX:
        first_end = min(
            (
                end_seconds(text)
                for name, text in http.signing_secret_ends.items()
                if name in others
            ),
            default=None,
        )
        wait = "" if first_end is None else f"wait until {end_text(first_end)}, "
        raise RequestError(
            "overlap",
            f"{len(still_signing)} signing secrets are still active, which is the limit; "
            f"{wait}remove a secret that the receiver does not use, or expire them all with an "
            "overlap of 0",
        )
    http.signing_secrets[:] = [secret, *still_signing]
    # An end that has passed is written too if it replaces one, or `keep_ends` would restore the old
    # value.
    http.signing_secret_ends.update(
        {
            name: end_text(end)
            for name, end in ends.items()
            if end > now or name in http.signing_secret_ends
        }
    )


def last_end(http: Endpoint | HttpTarget) -> float:
    """Returns when the last of the old secrets stops signing, in seconds since 1970; 0 if none has
    an end."""
    return max(map(end_seconds, http.signing_secret_ends.values()), default=0.0)
