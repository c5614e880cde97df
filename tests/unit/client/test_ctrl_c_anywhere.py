"""Ctrl-C at each place where Python may run a signal handler, and a program that goes on."""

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


def is_cut(place: int, call: Callable[[], object]) -> bool:
    """Interrupt a call on its way into a function or out of a built-in; False: it ended before."""
    places = itertools.count()

    def look(frame: FrameType, event: str, _argument: object) -> None:
        is_ours = frame.f_globals.get("__name__", "").startswith("ringlog.")
        # A generator is entered once more when it is closed, and no handler runs then.
        is_place = event in {"call", "c_return"} and frame.f_code.co_name != "<genexpr>"
        if is_ours and is_place and next(places) == place:
            raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt):
        gc.disable()  # as in `interruptions`
        sys.setprofile(look)
        try:
            call()
        finally:
            sys.setprofile(None)
            gc.enable()
    return next(places) > place


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("most", [2, 4])
def test_a_hand_out_happens_whole_or_not_at_all(mode: str, most: int) -> None:
    for place in itertools.count():
        world, client = joined(4, group_mode=mode)
        client.attend()
        got: list[Record] = []
        source = client.sources[mode == "ordered"]
        if not is_cut(place, partial(source.take, most, got.extend)):
            break
        got += client.take()
        assert [one.offset for one in got] == [0, 1, 2, 3], place
        client.ack(*got)
        world.run(100)
        assert world.coordinator.ledger().committed == 4
        assert client.fetcher.buffered_bytes == client.ranges.buffered_bytes == 0
    assert place > 30


def test_what_is_sent_behind_an_interrupted_send_is_delivered_unasked() -> None:
    with ScriptedBroker({"t": 1}) as broker, BatchProducer(broker.address, linger_ms=1) as producer:
        for place in itertools.count():
            producer.send("t", b"before").result(20)
            if not is_cut(place, partial(producer.send, "t", b"cut")):
                break
            done = threading.Event()
            producer.send("t", b"behind").add_done_callback(
                partial(lambda event, _: event.set(), done)
            )
            assert done.wait(5), place
    assert place > 30


def test_an_interrupted_post_leaves_no_thread_asleep() -> None:
    with BatchProducer("127.0.0.1:1") as producer:
        client, done = producer._client, threading.Semaphore(0)
        for place in itertools.count():
            client.post(lambda _: done.release())
            assert done.acquire(timeout=5), place
            while not client._asleep:
                time.sleep(0.001)
            if not is_cut(place, partial(client.post, lambda _: None)):
                break


def test_a_handler_that_closes_and_exits_amid_a_send_keeps_its_exit(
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
