"""Tells throttling from other reasons to park a tenant, for people.

The outcome THROTTLED means "park this tenant". The dispatcher says it of every tenant for which nothing succeeds, so only its reason shows
whether there is a rate limit to look for.
"""
from __future__ import annotations

TOO_MANY_REQUESTS = "HTTP 429"
# How the dispatcher's reasons begin.
_OF_REQUESTS = ("HTTP ", "no connection", "connect timeout", "timeout", "broken response", "address not allowed", "cannot log in",
                "redirect not followed", "refused in a batch")


def is_throttling(reason: str) -> bool:
    """Returns whether an outcome THROTTLED with this reason is called "throttled". Otherwise it is called "parked"."""
    return reason.startswith(TOO_MANY_REQUESTS) or not reason.startswith(_OF_REQUESTS)
