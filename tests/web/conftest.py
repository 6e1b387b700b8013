"""Provides the node and the server that the tests of HTTP calls share."""

from __future__ import annotations

import pytest

from tests.web.server import running


@pytest.fixture(scope="session", autouse=True)
def variants_of_pages(request):
    """Switches `browser.inspect_variant` on in a run that has long tests."""
    with pytest.MonkeyPatch.context() as patch:
        if any(item.get_closest_marker("long") for item in request.session.items):
            patch.setenv("INSPECT_VARIANTS", "1")
        yield


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("web"), 1, "--shards", "4", tokens=True) as made:
        yield made
