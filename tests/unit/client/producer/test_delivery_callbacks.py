"""Tests for delivery callbacks that raise, block or call back into the producer."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import pytest

from ringlog.client import BatchProducer, Delivery, DeliveryFailed
from ringlog.client.errors import DeadlineExceeded, InvalidArgument, RinglogError
from ringlog.client.producer import callback_watch
from ringlog.client.runtime import io_log
from ringlog.client.runtime.future import Completion
from tests.unit.client.scripted_broker import ScriptedBroker


@pytest.fixture
def producer() -> Iterator[BatchProducer]:
    with ScriptedBroker({"t": 1}) as broker, BatchProducer(broker.address) as running:
        yield running


@contextmanager
def deliveries_pending(producer: BatchProducer) -> Iterator[None]:
    """Keep deliveries to topic "t" pending, so that new callbacks run on the I/O thread.

    One record is sent first, so that `send` does not have to wait for the topic's metadata.
    """
    producer.send("t", b"first").result(10)
    may_go_on = threading.Event()

    def hold(_now_ms: int) -> None:
        assert may_go_on.wait(10)

    producer._client.post(hold)
    try:
        yield
    finally:
        may_go_on.set()


def test_system_exit_in_a_callback_does_not_stop_the_producer(
    producer: BatchProducer, caplog: pytest.LogCaptureFixture
) -> None:
    with deliveries_pending(producer):
        producer.send("t", b"x").add_done_callback(lambda _: sys.exit(3))
    producer.flush(5)
    assert producer.send("t", b"y").result(5).offset == 2
    io_log.flush()
    assert "a delivery callback raised" in caplog.text


def test_callbacks_run_for_every_delivery_and_may_send(producer: BatchProducer) -> None:
    seen: list[int] = []
    done = threading.Event()

    def on_done(delivery: Delivery) -> None:
        seen.append(delivery.result().offset)
        if len(seen) < 10:
            producer.send("t", b"x").add_done_callback(on_done)
        else:
            done.set()

    producer.send("t", b"x").add_done_callback(on_done)
    assert done.wait(10)
    assert seen == list(range(10))


def test_waiting_inside_a_callback_raises_instead_of_hanging(producer: BatchProducer) -> None:
    errors: list[Exception] = []
    done = threading.Event()

    def on_done(_delivery: Delivery) -> None:
        other = producer.send("t", b"y")
        try:
            other.result(30)
        except InvalidArgument as error:
            errors.append(error)
        done.set()

    with deliveries_pending(producer):
        producer.send("t", b"x").add_done_callback(on_done)
    assert done.wait(10)
    assert "callback" in str(errors[0])


@contextmanager
def blocked(producer: BatchProducer) -> Iterator[threading.Event]:
    """Block one callback until the event is set, with a second callback queued after it."""
    has_begun, may_end = threading.Event(), threading.Event()

    def block(_delivery: Delivery) -> None:
        has_begun.set()
        may_end.wait(20)

    with deliveries_pending(producer):
        delivery = producer.send("t", b"x")
        delivery.add_done_callback(block)
        delivery.add_done_callback(lambda _: None)
    try:
        assert has_begun.wait(10)
        assert delivery.result().offset == 1
        yield may_end
    finally:
        may_end.set()


@pytest.mark.parametrize("end", [BatchProducer.flush, BatchProducer.close])
def test_flush_and_close_wait_for_callbacks_or_time_out(
    producer: BatchProducer, end: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.producer.sync.POLL_INTERVAL_MS", 10)
    with blocked(producer) as may_end:
        with pytest.raises(DeadlineExceeded, match="2 callbacks have not finished"):
            end(producer, 0.01)
        (batch,) = producer._accumulator.live
        may_end.set()
        end(producer)
        assert batch.callbacks_done


def test_blocked_callback_aborts_waits_and_appears_in_health(
    producer: BatchProducer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("POLL_INTERVAL_MS", 5), ("MIN_BLOCKED_MS", 0), ("LEADER_CHECK_MS", 0)):
        monkeypatch.setattr(callback_watch, name, value)
    with blocked(producer), monkeypatch.context() as meanwhile:
        meanwhile.setattr(producer._agent.watch, "timeout_ms", 20)
        behind = producer.send("t", b"y")
        for wait in (behind.result, behind.exception, producer.flush):
            with pytest.raises(DeadlineExceeded, match=r"callback was blocking.*may be stored"):
                wait()
        health = producer.health()
        assert health.state == "stuck"
        assert "callbacks" in health.why
    assert behind.result(10).offset == 2


def test_waiting_during_close_callbacks_does_not_report_a_false_failure(
    producer: BatchProducer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.producer.sync.POLL_INTERVAL_MS", 10)
    monkeypatch.setattr("ringlog.client.producer.sync.CLOSE_TIMEOUT_S", 0.01)
    raised: list[Exception] = []

    def wait() -> None:
        try:
            second.result(0)
        except RinglogError as error:
            raised.append(error)

    def ask(_delivery: Delivery) -> None:
        thread = threading.Thread(target=wait)
        thread.start()
        thread.join(10)

    with deliveries_pending(producer):
        producer.send("t", b"x").add_done_callback(ask)
        next(reversed(producer._accumulator.live)).close()
        second = producer.send("t", b"y")
        with pytest.raises(DeadlineExceeded, match="aborted"):
            producer.close(0)
    with suppress(DeliveryFailed):  # for what has failed since the first call
        producer.close()
    assert [type(error) for error in raised] == [DeadlineExceeded]


def test_callback_added_after_completion_does_not_run_the_queued_ones() -> None:
    completion, ran = Completion(), []

    def first() -> None:
        completion.add_callback(lambda: ran.append("late"))
        ran.append("first")

    completion.add_callback(first)
    completion.add_callback(lambda: ran.append("second"))
    completion.complete()
    assert ran == ["late", "first", "second"]
