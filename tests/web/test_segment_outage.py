"""Is a short run of `make segment-outage`."""

from __future__ import annotations

import pytest

from tests.web.browser import NEEDS_CHROMIUM
from tests.web.segment_outage import check_outage

pytestmark = [pytest.mark.timeout(900), NEEDS_CHROMIUM]


def test_the_libraries_keep_every_event_through_a_restart_and_a_full_budget(tmp_path):
    # The server holds a request for up to nine seconds, so each library that sends from the start
    # is refused twice.
    check_outage(tmp_path, seconds=20)
