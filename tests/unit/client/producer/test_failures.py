"""Tests for the messages of delivery errors."""

import pytest

from ringlog.client.errors import Busy, LeaderNotAvailable, RinglogError
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.failures import outcome_unknown, timeout_error
from ringlog.client.producer.sending.partition_queue import PartitionQueue
from tests.unit.client.producer_world import World


@pytest.mark.parametrize(
    ("leader", "problem", "last", "output"),
    [
        (1, None, None, "t-0: not delivered within 70 ms"),
        (1, None, Busy("full", hint="go"), "t-0: not delivered within 70 ms: full (go)"),
        (-1, None, None, "t-0: not delivered within 70 ms: the partition has no leader"),
        (-1, LeaderNotAvailable("away"), Busy("full"), "t-0: not delivered within 70 ms: away"),
    ],
)
def test_timeout_error_gives_the_most_informative_reason(
    leader: int, problem: LeaderNotAvailable | None, last: RinglogError | None, output: str
) -> None:
    world = World()
    world.lead(leader, 1, because=problem)
    queue = PartitionQueue("t", 0)
    queue.last_error = last
    error = timeout_error(queue, Batch("t", 0, 4, 30), world.metadata, 100)
    assert error.cause == output
    assert error.hint == "the records are definitely not stored"


def test_timeout_error_names_an_unresponsive_broker() -> None:
    world = World()
    world.lead(1, 1)
    queue, batch = PartitionQueue("t", 0), Batch("t", 0, 4, 30)
    queue.sent_to, batch.outstanding = 1, True
    error = timeout_error(queue, batch, world.metadata, 100)
    assert error.cause == "t-0: not delivered within 70 ms: no response from broker 1"


def test_unknown_outcome_error_keeps_the_original_cause() -> None:
    error = outcome_unknown(Busy("full"))
    assert error.cause == "full; the outcome of a send attempt is unknown"
    assert "may be stored" in error.hint
