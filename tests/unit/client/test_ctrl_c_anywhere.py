"""Clients keep working after a KeyboardInterrupt at any point where Python can raise one."""

import contextlib
import gc
import itertools
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from types import FrameType

import pytest

from ringlog.client import BatchProducer, Record
from tests.unit.client.group.group_world import joined
from tests.unit.client.scripted_broker import ScriptedBroker


def interrupt_at(place: int, call: Callable[[], object]) -> bool:
    """Interrupt `call` at its `place`-th function entry or built-in return.

    Return False if the call finished before reaching that point.
    """
    places = itertools.count()

    def look(frame: FrameType, event: str, _argument: object) -> None:
        is_ours = frame.f_globals.get("__name__", "").startswith("ringlog.")
        # Closing a generator enters it once more, but no signal handler can run at that point.
        is_place = event in {"call", "c_return"} and frame.f_code.co_name != "<genexpr>"
        if is_ours and is_place and next(places) == place:
            raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt):
        gc.disable()  # keep finalizers from other tests out of the call
        sys.setprofile(look)
        try:
            call()
        finally:
            sys.setprofile(None)
            gc.enable()
    return next(places) > place


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("most", [2, 4])
def test_interrupted_delivery_of_records_is_atomic(mode: str, most: int) -> None:
    for place in itertools.count():
        world, client = joined(4, group_mode=mode)
        client.handle_events()
        got: list[Record] = []
        source = client.sources[mode == "ordered"]
        if not interrupt_at(place, partial(source.take, most, got.extend)):
            break
        got += client.take()
        assert [one.offset for one in got] == [0, 1, 2, 3], place
        client.ack(*got)
        world.run(100)
        assert world.coordinator.ledger().committed == 4
        assert client.fetcher.buffered_bytes == client.ranges.buffered_bytes == 0
    assert place > 30


def test_record_sent_after_an_interrupted_send_is_delivered_without_a_flush() -> None:
    with ScriptedBroker({"t": 1}) as broker, BatchProducer(broker.address, linger_ms=1) as producer:
        for place in itertools.count():
            producer.send("t", b"before").result(20)
            if not interrupt_at(place, partial(producer.send, "t", b"cut")):
                break
            done = threading.Event()
            producer.send("t", b"behind").add_done_callback(
                partial(lambda event, _: event.set(), done)
            )
            assert done.wait(5), place
    assert place > 30


def test_io_thread_still_wakes_after_an_interrupted_post() -> None:
    with BatchProducer("127.0.0.1:1") as producer:
        client, done = producer._client, threading.Semaphore(0)
        for place in itertools.count():
            client.post(lambda _: done.release())
            assert done.acquire(timeout=5), place
            while not client._asleep:
                time.sleep(0.001)
            if not interrupt_at(place, partial(client.post, lambda _: None)):
                break


def test_signal_handler_can_close_and_exit_during_a_send(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with ScriptedBroker({"t": 1}) as broker, BatchProducer(broker.address) as producer:
        producer.send("t", b"before").result(20)

        def handler(_batch: object) -> None:
            monkeypatch.undo()
            producer.close()
            sys.exit(0)

        monkeypatch.setattr(producer._accumulator, "_on_opened", handler)
        with pytest.raises(SystemExit):
            producer.send("t", b"cut")
