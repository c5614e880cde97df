"""What tests of an application's calls begin with."""

from collections.abc import Iterator

import pytest

from tests.unit.client.group.calls_world import World


@pytest.fixture
def world() -> Iterator[World]:
    """Brokers that run, without a consumer yet."""
    running = World()
    with running.broker:
        yield running
