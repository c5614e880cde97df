"""A poll returns the records that were taken on arrival, whatever happens before it ends."""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from ringlog.client.group.member import TICK_MS, GroupCore
from tests.fixtures.software import COMPILER, require
from tests.property.test_take_on_arrival import Application
from tests.unit.client.test_ctrl_c_anywhere import interrupt_at

WAIT_MS = 400


@contextmanager
def after_arrival():
    """Yield an application and its poll, for which the offsets 2 to 4 of partition 0 are taken."""
    require(*COMPILER)
    application = Application(0, takes_on_arrival=True, retry_order="continue")
    consumer, host = application.consumer, application.host
    with application.joined():
        for _ in range(2):  # then the member reports ahead, and may deliver at once
            application.poll_for_one_more(TICK_MS)
            consumer.ack(application.held.pop())
        poll = consumer._do_poll(3_600, 500)
        assert application._advance(poll)
        host.run(WAIT_MS)
        host.run()
        before = application.arrivals[True]
        host.append(0, "plain", 3)
        host.run()
        assert application.arrivals[True] == before + 1
        yield application, poll


def deliveries(application):
    return [(one.offset, one.attempt) for one in application.received[0]]


def test_ctrl_c_loses_no_record_before_the_poll_has_finished():
    for place in itertools.count():
        with after_arrival() as (application, poll):
            if not interrupt_at(place, partial(application._advance, poll)):
                break
            application.host.run(TICK_MS)
            application._drain()
            assert deliveries(application) == [(offset, 1) for offset in range(5)], place
    assert place > 30


def test_the_wait_does_not_count_towards_the_ack_timeout(monkeypatch):
    monkeypatch.setattr(GroupCore, "ack_timeout_ms", WAIT_MS // 2)
    with after_arrival() as (application, poll):
        consumer, host = application.consumer, application.host

        def tick_whenever_unlocked(_frame, event, _argument):
            if event == "call" and not consumer._changed.is_owned:
                consumer._group.core.collect(host.now_ms)

        sys.setprofile(tick_whenever_unlocked)
        try:
            assert not application._advance(poll)
        finally:
            sys.setprofile(None)
        assert [consumer.ack(record) for record in application.held] == [True] * 3


@pytest.mark.parametrize("most", [0, 1, 3])
def test_later_polls_return_the_records_of_a_cancelled_poll(most):
    with after_arrival() as (application, poll):
        consumer, host = application.consumer, application.host
        poll.close()
        if most:
            application._advance(consumer._do_poll(0, most))
        consumer.ack(application.held)
        host.run(TICK_MS)
        host.run(TICK_MS)
        assert host.coordinator.ledger(0).committed == 2 + most
        application._drain()
        assert deliveries(application) == [(offset, 1) for offset in range(5)]


def test_nothing_is_taken_on_arrival_while_another_thread_takes(monkeypatch):
    with after_arrival() as (application, poll), ThreadPoolExecutor(1) as io_thread:
        consumer, host = application.consumer, application.host
        assert not application._advance(poll)
        waiting = consumer._do_poll(3_600, 500)
        assert application._advance(waiting)
        take = consumer._poller._take

        def take_after_two_responses(*arguments):
            for _ in range(2):
                host.append(0, "plain", 1)
                io_thread.submit(host.run).result()
            return take(*arguments)

        consumer._changed.release()
        with monkeypatch.context() as patched:
            patched.setattr(consumer._poller, "_take", take_after_two_responses)
            assert not application._advance(consumer._do_poll(0, 500))
        consumer._changed.acquire()
        waiting.close()
        application._drain()
        assert deliveries(application) == [(offset, 1) for offset in range(7)]
