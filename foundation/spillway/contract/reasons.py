"""Writes and interprets the texts in which a dispatcher says why a delivery failed, such as "HTTP
503".

A failure is stored only as this text. So its beginning tells what kind of failure it was, whether
the receiver was reached, and whether it was throttling. `pattern_of` groups similar reasons.

A consumer opens a tenant's circuit breaker by settling with the outcome THROTTLED. The dispatcher
does that both at a receiver's rate limit and when all of a tenant's requests fail. Only the reason
tells the two apart.
"""

from __future__ import annotations

import re

# The results of `reach_of`. ANSWERED means that the receiver has responded. UNTRIED means that
# nothing was sent to it, because credentials are missing, a mapping fails, or the relay before it
# is unavailable.
UNSURE, ANSWERED, UNTRIED = range(3)
# Begins the reason if the operator's own program (`http.relay`) has failed. The reason that the
# failure would have at any other receiver follows it.
RELAY_UNAVAILABLE = "relay unavailable"
# The reasons of a release and of an extension that nodes act on; see `Settlement` in
# queue_service.proto.
UNSEEN, ACCOUNTABLE = "unseen", "accountable"
# How the dispatcher's reasons begin.
_OF_REQUESTS = (
    "HTTP ",
    "no connection",
    "connect timeout",
    "timeout",
    "broken response",
    "address not allowed",
    "cannot log in",
    "redirect not followed",
    "refused in a batch",
    RELAY_UNAVAILABLE,
)
_OF_MAPPINGS = ("mapping.", "mapping:")
_THROTTLED = ", throttled"
_THROTTLING = re.compile(rf"HTTP (?:429|\d{{3}}{_THROTTLED})")
_FOR_KEY = ", only its key waits"
_STATUS = re.compile(rf"HTTP \d{{3}}(?:{_THROTTLED})?")
_KIND = re.compile("|".join((_STATUS.pattern, *_OF_REQUESTS[1:])))
_BEFORE_RESPONSE = re.compile(r"(?:HTTP \d{3}[^:]{0,40}|refused in a batch|mapping\.outcome)(?=: )")
# Stands for all small groups in a summary of dead letters.
REST = "(other reasons)"
PATTERN_CHARACTERS_MAX = 120  # reasons are cut at different places if their ids differ in length
# Matches what differs between similar reasons: dates, words with digits, and email addresses. Group
# 1 is an HTTP status, which must stay.
_VARIES = re.compile(r"""(?x) (?<![\w…-]) (?:
    ((?:HTTP(?:/[\d.]{1,3})? | [Ss]tatus(?:[ _]?[Cc]ode)?) ["':= ]{1,4} \d{3} (?![\w-]))  # stays
    | (?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),\ \d\d?\ [A-Z][a-z]{2} (?![\w-]) | [a-zA-Z_-]*+ \d [\w-]*+ | [\w.+-]{1,64}+ @ [\w.-]++)""")  # noqa: E501
_GAPS = re.compile(r"…(?:[-+.,:/@ ]?…)+")


def of_status(status: int, throttled: bool) -> str:
    """Returns how the reason for a response begins. A rule can make any status mean `throttled`."""
    return f"HTTP {status}{_THROTTLED if throttled and status != 429 else ''}"


def for_key(reason: str) -> str:
    """Marks the reason of a response that would open the circuit breaker, but holds up only one
    ordering key."""
    end = found.end() if (found := _STATUS.match(reason)) else 0
    return f"{reason[:end]}{_FOR_KEY}{reason[end:]}" if end else reason


def is_for_key(reason: str) -> bool:
    """Returns whether a reason has the mark of `for_key`. Such a failure never makes a dead letter,
    just as it would not if the whole tenant waited."""
    return (found := _STATUS.match(reason)) is not None and reason.startswith(_FOR_KEY, found.end())


def is_relay_outage(reason: str) -> bool:
    """Returns whether a failure is the operator's, and says nothing about an event or a tenant."""
    return reason.startswith(RELAY_UNAVAILABLE)


def is_throttling(reason: str) -> bool:
    """Returns whether an outcome THROTTLED with this reason is called "throttled". Otherwise it is
    called "parked". Other consumers write their own reasons, and their outcome is taken at its
    word."""
    return bool(_THROTTLING.match(reason)) or not reason.startswith(_OF_REQUESTS + _OF_MAPPINGS)


def kind_of(reason: str) -> str:
    """Returns the status or kind of a failure, without the receiver's words. It is empty if the
    reason is not a dispatcher's."""
    return found[0] if (found := _KIND.match(reason)) else ""


def without_answer(reason: str) -> str:
    """Returns a dispatcher's reason without the receiver's response, which for a batch may name
    any of its users. "HTTP 400: no such user" becomes "HTTP 400". Unlike `before_response`, this
    keeps what a token URL or `mapping.outcome` has said."""
    if is_relay_outage(reason):
        return before_response(reason)
    return (
        reason.partition(": ")[0] if reason.startswith(("HTTP ", "refused in a batch")) else reason
    )


def before_response(reason: str) -> str:
    """Cuts a reason off where it begins to quote a response, even that of a token URL, and even if
    a node has put other text first. Replicas store the result, so this may change only together
    with the version of log entries."""
    return reason[: found.end()] if (found := _BEFORE_RESPONSE.search(reason)) else reason


def reach_of(reason: str) -> int:
    """Returns how far a failed delivery got. A refusal of the credentials, or by a proxy, may be
    the operator's fault, so it does not count as ANSWERED."""
    if reason.startswith("HTTP ") and not reason.startswith(("HTTP 401", "HTTP 403", "HTTP 407")):
        return ANSWERED
    if reason.startswith(_OF_MAPPINGS) or is_relay_outage(reason):
        return UNTRIED
    return (
        UNTRIED
        if reason.startswith("cannot log in") and not reason.startswith("cannot log in: token URL")
        else UNSURE
    )


def pattern_of(reason: str) -> str:
    """Returns the beginning of a reason with "…" for words that have digits, and for email
    addresses and dates. HTTP statuses stay. Applying it again changes nothing."""
    text = _VARIES.sub(lambda found: found[1] or "…", reason)
    if "…" in text:
        text = _GAPS.sub("…", text)
    if len(text) > PATTERN_CHARACTERS_MAX:
        return pattern_of(text[: PATTERN_CHARACTERS_MAX - 1] + "…")
    return text
