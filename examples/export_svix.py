"""Exports Svix's applications with their endpoints, for `spillway import svix`.

    SVIX_AUTH_TOKEN=... python export_svix.py https://api.eu.svix.com > svix.jsonl

It only reads, and prints one line of JSON for each application. The lines contain signing secrets.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

ATTEMPTS = 8
# Only Svix's hosted service has these, and not in every plan.
OPTIONAL = ("transformation", "oauth-config", "mtls-config", "destination")


class Svix:
    """Calls Svix's API."""

    def __init__(self, server: str, token: str) -> None:
        self._base = f"{server.rstrip('/')}/api/v1/"
        self._headers = {"Authorization": f"Bearer {token}", "User-Agent": "spillway-export"}

    def get(self, path: str, **query: str) -> Any:
        """Returns a response. Waits while Svix throttles, and exits on any other error."""
        url = f"{self._base}{path}?{urlencode(query)}".removesuffix("?")
        for attempt in range(ATTEMPTS):
            try:
                with urlopen(Request(url, headers=self._headers), timeout=30) as response:
                    return json.load(response)
            except HTTPError as error:
                error.close()
                if error.code in (403, 404) and path.endswith(OPTIONAL):
                    return {}
                if error.code != 429 and error.code < 500:
                    sys.exit(f"{url}: Svix responded with {error.code}; the export is incomplete")
            except URLError as error:
                sys.exit(f"{url}: {error.reason}; the export is incomplete")
            time.sleep(0.25 * 2**attempt)
        sys.exit(f"{url}: Svix is overloaded; the export is incomplete")

    def listed(self, path: str) -> list[Any]:
        """Returns the items of all pages."""
        page = self.get(path, limit="250")
        items = page.get("data", [])
        while not page.get("done", True):
            page = self.get(path, limit="250", iterator=page["iterator"])
            items += page["data"]
        return list(items)


def main() -> None:
    """Prints the export."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", help="the URL of your region's API, or of your own server")
    server = parser.parse_args().server
    if not (token := os.environ.get("SVIX_AUTH_TOKEN")):
        parser.error("set SVIX_AUTH_TOKEN to an API key of the environment that you want to export")

    svix = Svix(server, token)
    for application in svix.listed("app"):
        path = f"app/{application['id']}"
        application["destinations"] = svix.listed(f"{path}/destination")
        application["endpoints"] = svix.listed(f"{path}/endpoint")
        for endpoint in application["endpoints"]:
            for part in ("secret", "headers", "transformation", "oauth-config", "mtls-config"):
                endpoint[part] = svix.get(f"{path}/endpoint/{endpoint['id']}/{part}")
        print(json.dumps(application))


if __name__ == "__main__":
    main()
