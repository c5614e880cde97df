"""Tests for deriving a producer's health from its pending batches."""

import pytest

from ringlog.client.errors import Busy, DiskFull, NoBrokerReachable
from ringlog.client.health import Health
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.failures import timeout_error
from ringlog.client.producer.health import producer_health
from ringlog.client.producer.sending.partition_queue import PartitionQueue
from ringlog.storage.records.codec import EncodedRecords
from tests.unit.client.producer_world import World


def current_health(world: World, since_ms: int = 5) -> Health:
    batches, ok = list(world.core.unfinished), Health("ok", since_ms, "", "")
    return producer_health(batches, world.core.queues, world.metadata, world.now_ms, ok)


def test_health_is_ok_while_batches_are_delivered() -> None:
    world = World()
    assert current_health(world) == Health("ok", 5, "", "")
    world.ack_first_batch()
    world.open()
    assert current_health(world) == Health("ok", 5, "", "")


def test_overdue_response_is_reported_until_it_arrives() -> None:
    world = World()
    world.ack_first_batch()
    begun_ms = world.now_ms
    world.open()
    sent = world.take()
    world.wait(LEADER_CHECK_MS)
    found = current_health(world)
    assert (found.state, found.since_ms) == ("waiting", begun_ms)
    assert found.why == f"t-0: no response from broker 1 for {LEADER_CHECK_MS} ms"
    world.answer(sent, 1)
    assert current_health(world).state == "ok"


def test_batch_about_to_be_sent_is_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread may check the health at any time, even while a batch is being sealed."""
    world = World()
    world.ack_first_batch()
    found: list[Health] = []
    seal = PartitionQueue._seal

    def judged(queue: PartitionQueue, batch: Batch, body: EncodedRecords) -> None:
        found.append(current_health(world))
        seal(queue, batch, body)

    monkeypatch.setattr(PartitionQueue, "_seal", judged)
    world.wait(LEADER_CHECK_MS)
    world.open()
    assert found == [Health("ok", 5, "", "")]


def test_last_error_is_reported() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.fail(world.take(), NoBrokerReachable("a:1: connection refused", hint="start it"))
    assert current_health(world)[2:4] == ("t-0: a:1: connection refused", "start it")


def test_overdue_retry_replaces_the_last_error() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.fail(world.take(), NoBrokerReachable("a:1: connection refused"))
    world.wait(1_000)
    world.wait(LEADER_CHECK_MS)
    assert current_health(world).why.startswith("t-0: no response from broker 1")
    (batch,) = world.core.unfinished
    error = timeout_error(world.core.queues["t", 0], batch, world.metadata, world.now_ms)
    assert error.cause.endswith("no response from broker 1")


def test_leaderless_partition_reports_the_brokers_explanation() -> None:
    world = World()
    world.ack_first_batch()
    world.lead(-1, 1, because=Busy("two of three replicas are away"))
    world.open()
    assert current_health(world).why == "t-0: two of three replicas are away"
    world.lead(-1, 1)
    assert current_health(world).why == "t-0: no leader is known"


def test_missing_producer_id_is_reported() -> None:
    world = World()
    world.open()
    assert current_health(world).state == "ok"
    world.wait(LEADER_CHECK_MS)
    found = current_health(world)
    assert found.why == f"t-0: nothing could be sent for {LEADER_CHECK_MS} ms"
    assert "producer id" in found.hint


def test_full_disk_is_stuck_and_outranks_older_problems() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.answer(world.take(), Busy("in a moment"))
    assert current_health(world).state == "waiting"
    world.open(partition=1)
    world.answer(world.take(), DiskFull("no room", hint="make some"))
    assert current_health(world) == Health("stuck", world.now_ms, "t-1: no room", "make some")
    world.wait(1_000)
    for sent in list(world.sent):
        world.answer(sent, *[1] * len(sent.batches))
    assert current_health(world).state == "ok"


def test_full_disk_that_leaves_a_partition_leaderless_is_stuck() -> None:
    world = World()
    world.ack_first_batch()
    world.lead(-1, 1, because=DiskFull("no room"))
    world.open()
    assert current_health(world).state == "stuck"


@pytest.mark.parametrize("before", [None, "the lookup has not completed"])
def test_untransmitted_request_is_reported_as_a_connection_problem(before: str | None) -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    if before:
        world.fail(world.take(), NoBrokerReachable(before))
        world.wait(1_000)
    assert batch.request is not None
    batch.request.sent = False
    world.wait(LEADER_CHECK_MS)
    why = before or "no connection to broker 1"
    assert why in current_health(world).why
    assert (
        why in timeout_error(world.core.queues["t", 0], batch, world.metadata, world.now_ms).cause
    )
