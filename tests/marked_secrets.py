"""An HTTP target, as files and JSON have it, with a marker in every secret field. No output for
people may show the marker."""

from __future__ import annotations

from typing import Any

MARKER = "HushHush"
_CERTIFICATE = "-----BEGIN CERTIFICATE-----\nQUFB\n-----END CERTIFICATE-----\n"
_KEY = f"-----BEGIN PRIVATE KEY-----\n{MARKER}\n-----END PRIVATE KEY-----\n"
MARKED: dict[str, Any] = {
    "url": f"https://receiver.example/events?key={MARKER}",
    "headers": {"X-Key": MARKER},
    "signing_secrets": ["whsec_" + MARKER * 4],
    "oauth2": {
        "token_url": f"https://token.example/token?key={MARKER}",
        "client_id": "me",
        "client_secret": MARKER,
        "parameters": {"password": MARKER},
        "refresh_token": MARKER,
    },
    "tls": {"certificate": _CERTIFICATE + _KEY, "key": _KEY, "ca": _CERTIFICATE + _KEY},
    "values": {"key": MARKER},
    "hash_key": MARKER * 2,
    "batch": {"wrapper": f'{{"api_key": "{MARKER}", "events": ${{events}}}}'},
}
# With the fields that nodes refuse beside those above.
ALL_MARKED: dict[str, Any] = {
    **MARKED,
    "oauth2": {**MARKED["oauth2"], "private_key": _KEY, "code_grant": MARKER},
}
