"""Checks the account that replaces `{account}` in a destination's URLs, without any I/O.

Some OAuth providers give each customer a host of its own, such as "acme.myshopify.com". That
account comes from the customer or the provider, and decides where credentials are sent. So it may
have only letters, digits, hyphens, underscores, dots and a port, and must match one of the
operator's patterns, such as "*.myshopify.com". Nodes check that when they store it, and dispatchers
again, as the patterns may have changed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from spillway.contract.patterns import matches

PLACEHOLDER = "{account}"
# The setting `account_from` says where the account comes from: "customer", "redirect.PARAMETER" or
# "token.FIELD". These are its values, or how they begin.
CUSTOMER, REDIRECT, TOKEN = "customer", "redirect.", "token."
ACCOUNT = re.compile(r"(?=.{1,255}\Z)[\w-]+(\.[\w-]+)*(:[0-9]{1,5})?", re.ASCII)
_URL = re.compile(r"https?://([^/?#]*).*", re.IGNORECASE)


def account_in(text: str, patterns: Sequence[str]) -> str:
    """Returns the account that a text names, which may be a URL. Raises ValueError unless the
    patterns allow it."""
    text = text.strip()
    url = _URL.fullmatch(text)
    account = url[1] if url else text.removesuffix("/")
    if not is_allowed(account, patterns):
        raise ValueError(f"the account {account[:80]!r} does not match {' or '.join(patterns)}")
    # An account with a dot is a host, whose case does not matter. Any other may be a case-sensitive
    # id.
    return account.lower() if "." in account else account


def is_allowed(account: str, patterns: Sequence[str]) -> bool:
    """Returns whether an account matches one of the patterns. A port must be in the pattern,
    too."""
    return ACCOUNT.fullmatch(account) is not None and any(
        _matches(account.lower(), pattern.lower()) for pattern in patterns
    )


def _matches(account: str, pattern: str) -> bool:
    """Compares label by label, so that a star cannot match across a dot or a colon."""
    parts, pattern_parts = re.split("([.:])", account), re.split("([.:])", pattern)
    return len(parts) == len(pattern_parts) and all(
        map(matches, pattern_parts, parts, strict=False)
    )


def chooses_host(url: str) -> bool:
    """Returns whether the account is a part of a URL's host."""
    return PLACEHOLDER in urlsplit(url).netloc


def must_be_public(url: str, account: str, patterns: Sequence[str]) -> bool:
    """Returns whether a URL may reach only public addresses, like any URL that a customer chooses.
    That is so if the account is in its host, unless the operator has listed exactly this
    account."""
    return chooses_host(url) and account.lower() not in map(str.lower, patterns)
