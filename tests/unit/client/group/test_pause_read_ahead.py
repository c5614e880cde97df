"""The byte limit of a paused member's read-ahead, when its records are deserialized."""

from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.group.config import PauseConfig
from ringlog.client.group.failures.causes import Cause
from ringlog.client.protocol.groups import NACK
from tests.unit.client.group.group_world import GroupWorld


def test_the_first_take_of_a_pause_counts_towards_the_limit():
    """The polling thread was waiting when the pause began, so it takes before anything else."""
    world = GroupWorld(1)
    world.append(10)
    client = world.client(pause=PauseConfig(is_enabled=True, after_failures=3))
    client.join()
    core = client.core
    core.failures.start_handlers()
    client.fill()
    while not core.failures.is_paused:
        (record,) = client.prefetched.take(1)
        core.fail(record, NACK, -1, "down", world.now_ms, cause=Cause.UNREACHABLE)
    client.handle_events()
    client.fill()

    records = client.prefetched.take(10)
    sizes = [core.in_flight.stored_size(record) for record in records]
    assert sizes == [stored_bytes(record) for record in records]
    assert sum(sizes) > 0
