"""A broker's cached topic metadata always equals freshly computed metadata."""

from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.broker.runtime.memo import Memo
from ringlog.client.protocol import messages as m
from tests.property.test_topic_lifecycle import ACTIONS, NAMES, World
from tests.unit.broker.core_bench import Bench

STEPS = 8
"""The number of events to run after each action. The metadata is compared before each."""


def metadata(bench: Bench) -> m.MetadataResponse:
    body = m.MetadataRequest(list(NAMES))
    return bench.send(m.ApiKey.METADATA, body).result(m.MetadataResponse)  # replies synchronously


def uncached_metadata(bench: Bench) -> m.MetadataResponse:
    """Return the metadata response, bypassing the cache and leaving it unchanged."""
    with mock.patch.object(Memo, "get", lambda _kept, _name, _grounds, make: make()):
        return metadata(bench)


@settings(deadline=None)
@given(actions=ACTIONS, seed=st.integers(0, 2**32))
def test_cached_metadata_equals_fresh_metadata(actions: list[tuple[str, int]], seed: int) -> None:
    world = World(seed)
    for action, number in actions:
        world.act(action, number)
        for _ in range(STEPS):
            for bench in world.cluster.brokers.values():
                if bench.started:
                    assert metadata(bench) == uncached_metadata(bench)
            world.cluster.step()
