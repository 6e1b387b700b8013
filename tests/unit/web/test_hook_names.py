"""Tests how a hook names an event whose payload has both a name and a type."""

from types import SimpleNamespace

import pytest
from spillway.web.incoming.hooks import _send_request


@pytest.mark.parametrize(("sender", "prefix"), [("standard", "webhook"), ("svix", "svix")])
def test_the_name_goes_into_the_header_and_the_type_into_the_dedup_id(sender, prefix):
    """Stored dedup ids have the type, so a retry that spans an upgrade is still recognised."""
    hook = SimpleNamespace(name="h", sender=sender, destination="d", tenant="t", key_field="")
    headers = {f"{prefix}-id": "1", f"{prefix}-signature": "v1,x"}
    fields = {"type": "track", "event": "Viewed"}
    (record,) = _send_request(hook, headers, b"{}", lambda path: fields.get(path, "")).records
    assert (record.message.headers["event-type"], record.dedup_id) == ("Viewed", "h/track/1")
