"""What brokers keep of answers about topics is what they would find anew, whatever happens."""

from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.broker.runtime.memo import Kept
from ringlog.client.protocol import messages as m
from tests.property.test_topic_lifecycle import ACTIONS, NAMES, World
from tests.unit.broker.core_bench import Bench

STEPS = 8
"""Single events after each action, between which the answers are compared."""


def told(bench: Bench) -> m.MetadataResponse:
    body = m.MetadataRequest(list(NAMES))
    return bench.send(m.ApiKey.METADATA, body).result(m.MetadataResponse)  # nothing runs meanwhile


def found_anew(bench: Bench) -> m.MetadataResponse:
    """The same, nothing being kept; what is kept stays as it is."""
    with mock.patch.object(Kept, "get", lambda _kept, _name, _grounds, make: make()):
        return told(bench)


@settings(deadline=None)
@given(actions=ACTIONS, seed=st.integers(0, 2**32))
def test_what_is_kept_is_what_would_be_found_anew(
    actions: list[tuple[str, int]], seed: int
) -> None:
    world = World(seed)
    for action, number in actions:
        world.act(action, number)
        for _ in range(STEPS):
            for bench in world.cluster.brokers.values():
                if bench.started:
                    assert told(bench) == found_anew(bench)
            world.cluster.step()
