"""Fixtures shared by the client tests."""

from collections.abc import Iterator

import pytest

from tests.unit.client.group.consumer_world import World


@pytest.fixture
def world() -> Iterator[World]:
    """Yield a harness with running brokers and no consumer yet."""
    running = World()
    with running.broker:
        yield running
