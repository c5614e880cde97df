"""Tests for `Delivery`."""

import gc
import weakref

import pytest

from ringlog.client.errors import DeadlineExceeded, DeliveryUnknown
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.delivery import Delivery, RecordMetadata


def opened(count: int = 3) -> tuple[Batch, list[Delivery]]:
    batch = Batch("t", 4, count, 0)
    deliveries = []
    for index in batch.slots:
        batch.values[index] = b"x"
        deliveries.append(Delivery(batch, index))
    batch.take_columns(1000)
    return batch, deliveries


def test_a_result_is_computed_from_the_batch() -> None:
    batch, deliveries = opened()
    assert not deliveries[0].done()
    batch.finish(10, None)
    assert all(delivery.done() for delivery in deliveries)
    assert deliveries[2].result() == RecordMetadata("t", 4, 12, 1000)
    assert deliveries[2].exception() is None


def test_delivery_stays_pending_after_a_wait_times_out() -> None:
    batch, deliveries = opened()
    with pytest.raises(DeadlineExceeded, match="still pending"):
        deliveries[0].result(timeout=0)
    with pytest.raises(TimeoutError):
        deliveries[0].exception(timeout=0)
    batch.finish(1, None)
    assert deliveries[0].result(timeout=0).offset == 1


def test_repeated_raising_does_not_grow_the_traceback() -> None:
    batch, deliveries = opened()
    batch.finish(-1, DeliveryUnknown("no response"))
    depths = set()
    for _ in range(5):
        with pytest.raises(DeliveryUnknown) as caught:
            deliveries[1].result()
        depths.add(len(caught.traceback))
    assert len(depths) == 1
    assert isinstance(deliveries[1].exception(), DeliveryUnknown)


def test_callbacks_get_the_delivery() -> None:
    batch, deliveries = opened()
    got: list[Delivery] = []
    deliveries[1].add_done_callback(got.append)
    batch.finish(1, None)
    deliveries[2].add_done_callback(got.append)
    assert got == [deliveries[1], deliveries[2]]


def test_deliveries_are_not_tracked_by_the_garbage_collector() -> None:
    _, deliveries = opened()
    assert not gc.is_tracked(deliveries[0])


def test_deliveries_compare_by_identity() -> None:
    batch, deliveries = opened()
    assert deliveries[0] != Delivery(batch, 0)
    assert len(set(deliveries)) == 3


class Application:
    """Both owns a batch and holds its delivery, which forms a reference cycle."""

    watch = CallbackWatch(1000)
    forked = False

    def __init__(self) -> None:
        batch, (self.delivery,) = opened(1)
        batch.owner = self
        batch.finish(-1, DeliveryUnknown("no response", hint="look"))

    def expedite(self, batch: Batch) -> None:
        raise AssertionError(batch)

    def reraise(self) -> None:
        raise self.delivery.exception() or AssertionError


@pytest.mark.parametrize("how", ["keeps", "result", "exception"])
def test_completed_delivery_does_not_keep_the_producer_alive(how: str) -> None:
    def use(application: Application) -> weakref.ref[Application]:
        if how != "keeps":
            with pytest.raises(DeliveryUnknown, match=r"^no response \(look\)$"):
                application.delivery.result() if how == "result" else application.reraise()
        return weakref.ref(application)

    gone = use(Application())
    gc.collect()
    assert gone() is None
