"""Tests for deriving a producer's health from its pending batches."""

import pytest

from ringlog.client.errors import Busy, DiskFull, NoBrokerReachable
from ringlog.client.health import Health
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.failures import too_late
from ringlog.client.producer.health import producer_health
from ringlog.client.producer.partition_queue import Lane
from ringlog.storage.records.codec import EncodedRecords
from tests.unit.client.producer_world import World


def judge(world: World, since_ms: int = 5) -> Health:
    batches, ok = list(world.core.unfinished), Health("ok", since_ms, "", "")
    return producer_health(batches, world.core.lanes, world.metadata, world.now_ms, ok)


def test_health_is_ok_while_batches_are_delivered() -> None:
    world = World()
    assert judge(world) == Health("ok", 5, "", "")
    world.proven()
    world.open()
    assert judge(world) == Health("ok", 5, "", "")


def test_overdue_response_is_reported_until_it_arrives() -> None:
    world = World()
    world.proven()
    begun_ms = world.now_ms
    world.open()
    sent = world.take()
    world.wait(PATIENCE_MS)
    found = judge(world)
    assert (found.state, found.since_ms) == ("waiting", begun_ms)
    assert found.why == f"t-0: no response from broker 1 for {PATIENCE_MS} ms"
    world.answer(sent, 1)
    assert judge(world).state == "ok"


def test_batch_about_to_be_sent_is_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread may check the health at any time, even while a batch is being sealed."""
    world = World()
    world.proven()
    found: list[Health] = []
    seal = Lane._seal

    def judged(lane: Lane, batch: Batch, body: EncodedRecords) -> None:
        found.append(judge(world))
        seal(lane, batch, body)

    monkeypatch.setattr(Lane, "_seal", judged)
    world.wait(PATIENCE_MS)
    world.open()
    assert found == [Health("ok", 5, "", "")]


def test_last_error_is_reported() -> None:
    world = World()
    world.proven()
    world.open()
    world.fail(world.take(), NoBrokerReachable("a:1: connection refused", hint="start it"))
    assert judge(world)[2:4] == ("t-0: a:1: connection refused", "start it")


def test_overdue_retry_replaces_the_last_error() -> None:
    world = World()
    world.proven()
    world.open()
    world.fail(world.take(), NoBrokerReachable("a:1: connection refused"))
    world.wait(1_000)
    world.wait(PATIENCE_MS)
    assert judge(world).why.startswith("t-0: no response from broker 1")
    (batch,) = world.core.unfinished
    error = too_late(world.core.lanes["t", 0], batch, world.metadata, world.now_ms)
    assert error.cause.endswith("no response from broker 1")


def test_leaderless_partition_reports_the_brokers_explanation() -> None:
    world = World()
    world.proven()
    world.lead(-1, 1, because=Busy("two of three replicas are away"))
    world.open()
    assert judge(world).why == "t-0: two of three replicas are away"
    world.lead(-1, 1)
    assert judge(world).why == "t-0: no leader is known"


def test_missing_producer_id_is_reported() -> None:
    world = World()
    world.open()
    assert judge(world).state == "ok"
    world.wait(PATIENCE_MS)
    found = judge(world)
    assert found.why == f"t-0: nothing could be sent for {PATIENCE_MS} ms"
    assert "producer id" in found.hint


def test_full_disk_is_stuck_and_outranks_older_problems() -> None:
    world = World()
    world.proven()
    world.open()
    world.answer(world.take(), Busy("in a moment"))
    assert judge(world).state == "waiting"
    world.open(partition=1)
    world.answer(world.take(), DiskFull("no room", hint="make some"))
    assert judge(world) == Health("stuck", world.now_ms, "t-1: no room", "make some")
    world.wait(1_000)
    for sent in list(world.sent):
        world.answer(sent, *[1] * len(sent.batches))
    assert judge(world).state == "ok"


def test_full_disk_that_leaves_a_partition_leaderless_is_stuck() -> None:
    world = World()
    world.proven()
    world.lead(-1, 1, because=DiskFull("no room"))
    world.open()
    assert judge(world).state == "stuck"


@pytest.mark.parametrize("before", [None, "the look-up has no answer"])
def test_untransmitted_request_is_reported_as_a_connection_problem(before: str | None) -> None:
    world = World()
    world.proven()
    batch = world.open()
    if before:
        world.fail(world.take(), NoBrokerReachable(before))
        world.wait(1_000)
    assert batch.carrier is not None
    batch.carrier.sent = False
    world.wait(PATIENCE_MS)
    why = before or "no connection to broker 1"
    assert why in judge(world).why
    assert why in too_late(world.core.lanes["t", 0], batch, world.metadata, world.now_ms).cause
