"""Gives pytest the fixtures `spillway_sent` and `spillway_node`.

pytest loads this module in every run, in every project that has Spillway installed. So it imports
the client only inside its fixtures.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from spillway.client.testing.sends import Sent


@pytest.fixture
def spillway_sent() -> Iterator[Sent]:
    """Is the list of the records that producers send during the test. None reaches a node."""
    from spillway.client.testing.sends import recording

    with recording() as sent:
        yield sent


@pytest.fixture
def spillway_node() -> Iterator[str]:
    """Is the address of a new, empty node. `Client()` connects to it during the test."""
    from spillway.client.testing.nodes import running_node

    with running_node() as address:
        yield address
