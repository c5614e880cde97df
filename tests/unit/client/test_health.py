"""A consumer's health is that of its least healthy partition."""

from ringlog.client.errors import (
    Busy,
    ClientClosed,
    LogDiverged,
    OffsetOutOfRange,
    PartitionDamaged,
    RinglogError,
)
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.partition_state import DIVERGED_ATTEMPTS, FetchState
from ringlog.client.health import Health
from ringlog.client.protocol.leader_epochs import EpochsRead
from ringlog.client.protocol.messages import EARLIEST
from ringlog.storage.types import TopicPartition


def slot(number: int, *, waits: bool = False, error: RinglogError | None = None) -> FetchState:
    one = FetchState(TopicPartition("t", number))
    one.start_at(0)
    if waits:
        one.back_off(Busy("full", hint="later"), 50)
    if error is not None:
        one.halt(error)
    return one


def test_health_is_ok_without_errors() -> None:
    assert health_of([], None, 5) == Health("ok", 5, "", "")
    assert health_of([slot(0)], None, 5) == Health("ok", 5, "", "")


def test_partition_in_backoff_is_waiting() -> None:
    slots = [slot(0), slot(1, waits=True), slot(2, waits=True)]
    assert health_of(slots, None, 5) == Health("waiting", 5, "t-1: full", "later")


def test_halted_partition_outranks_a_waiting_one() -> None:
    bad = slot(1, error=PartitionDamaged("bad bytes"))
    expected = Health("stuck", 5, "t-1: bad bytes", "seek to retry the partition", (bad.partition,))
    assert health_of([slot(0, waits=True), bad], None, 5) == expected
    reported = slot(1, error=PartitionDamaged("bad bytes", hint="repair it"))
    assert health_of([reported], None, 5).hint == "repair it"


def test_partition_stays_stuck_after_its_error_was_raised() -> None:
    bad = slot(0, error=PartitionDamaged("bad bytes"))
    bad.error = None
    assert health_of([bad], None, 5).state == "stuck"


def test_stopped_io_thread_outranks_partition_errors() -> None:
    failure = ClientClosed("the client is closed", hint="create a new client")
    bad = slot(0, error=PartitionDamaged("bad bytes"))
    assert health_of([bad], failure, 5) == Health("stuck", 5, failure.cause, "create a new client")


def test_paused_partition_reports_only_persistent_errors() -> None:
    one = slot(0, waits=True)
    one.paused = True
    assert health_of([one], None, 5).state == "ok"
    one.back_off(PartitionDamaged("bad bytes"), 50)
    assert health_of([one], None, 5).state == "stuck"


def test_position_that_is_replaced_automatically_is_not_stuck() -> None:
    deleted, diverged = slot(0), slot(1)
    deleted.resolve(EARLIEST)
    deleted.back_off(OffsetOutOfRange("deleted", hint="seek"), 50)
    diverged.epochs = EpochsRead()
    diverged.back_off(LogDiverged("replaced", hint="seek"), 50)
    for one in (deleted, diverged):
        health = health_of([one], None, 5)
        assert (health.state, "seek" in health.hint) == ("waiting", False)
    diverged.attempts = DIVERGED_ATTEMPTS + 1
    assert health_of([diverged], None, 5).state == "stuck"
