"""Is a short run of `make segment-outage`, with only the libraries for Python and Node."""

from __future__ import annotations

import pytest

from tests.web.segment_outage import check_outage

pytestmark = pytest.mark.timeout(900)


def test_the_libraries_keep_every_event_through_a_restart_and_a_full_budget(tmp_path):
    # The server holds a request for up to nine seconds, so each library that sends from the start
    # is refused twice.
    check_outage(tmp_path, seconds=20, names=("python", "node-3", "node-2", "node-2-late"))
