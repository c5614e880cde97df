"""What happens to a member and its records after the polling thread has ended."""

import contextlib
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import cast

import pytest

from ringlog.client.consumer import poll_liveness
from ringlog.client.consumer.poll_liveness import PollLiveness
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.health import health_in_group
from ringlog.client.health import Health
from ringlog.client.protocol.groups import FAILING, LEAVING, GroupHeartbeatRequest
from ringlog.client.record import Record
from tests.unit.client.group.group_world import ZERO, Client, joined

TIME_MS = 5_000
"""The group's ack timeout."""


class Watched:
    """A member with ten records, and the liveness check of its polling thread."""

    def __init__(self) -> None:
        self.world, self.client = joined(ack_timeout_ms=TIME_MS)
        agent = SimpleNamespace(changed=contextlib.nullcontext(), wake=lambda: None)
        self.liveness = PollLiveness(
            self.client.core, self.client.prefetched, cast("FetchAgent", agent)
        )
        step = self.client.turn

        def turn_both() -> bool:
            self.liveness.tick(self.world.now_ms)
            return step()

        self.client.turn = turn_both  # type: ignore[method-assign]  # run both, as the I/O thread does

    def poll(self, most: int = 1) -> list[Record]:
        in_flight = self.client.core.in_flight
        with self.liveness:
            in_flight.poll_batch = poll_batch = PollBatch(self.world.now_ms)
            records = self.client.take(most)
            in_flight.poll_batch = None
        poll_batch.is_single = len(records) == 1
        return records

    def is_in(self, after_ms: int) -> bool:
        self.world.run(after_ms)
        return bool(self.world.coordinator.members)

    def goodbyes(self) -> list[int]:
        heard = self.world.coordinator.requests
        epochs = [one.member_epoch for one in heard if isinstance(one, GroupHeartbeatRequest)]
        return [epoch for epoch in epochs if epoch in {LEAVING, FAILING}]


@pytest.fixture
def watched(monkeypatch: pytest.MonkeyPatch) -> Watched:
    deserialized = Watched()
    monkeypatch.setattr(poll_liveness, "monotonic_ms", lambda: deserialized.world.now_ms)
    return deserialized


def in_thread[T](call: Callable[[], T]) -> T:
    """Call a function on a new thread, and return its result after the thread has ended."""
    results: list[T] = []
    thread = threading.Thread(target=lambda: results.append(call()), name="worker")
    thread.start()
    thread.join()
    return results[0]


def health(client: Client) -> Health:
    return health_in_group(client.core, Health("ok", 0, "", ""), client.world.now_ms)


def test_live_thread_can_be_silent_indefinitely(watched: Watched) -> None:
    in_thread(watched.poll)
    watched.poll()
    assert watched.is_in(100 * TIME_MS)


def test_ended_thread_fails_its_record_and_the_member_leaves(
    watched: Watched,
) -> None:
    (record,) = in_thread(watched.poll)
    assert watched.is_in(TIME_MS - 100)
    assert not watched.is_in(200)
    ledger = watched.world.coordinator.ledger()
    assert ledger.retries == {record.offset: 2}
    assert "'worker' polled last and has ended" in ledger.reasons[0]
    assert watched.goodbyes() == [LEAVING]
    output = health(watched.client)
    assert (output.state, output.why) == ("stuck", ledger.reasons[0])
    assert "poll() rejoins" in output.hint
    assert not watched.is_in(100 * TIME_MS), "it does not rejoin without a poll"


def test_no_record_is_charged_if_several_are_in_flight(watched: Watched) -> None:
    """The ack timeout expires at the same moment and must not charge one either."""
    assert len(in_thread(lambda: watched.poll(4))) == 4
    assert not watched.is_in(TIME_MS + 100)
    assert watched.goodbyes() == [FAILING]
    assert watched.world.coordinator.ledger().retries == {}


def test_next_poll_rejoins_and_reports_the_lost_partitions(watched: Watched) -> None:
    in_thread(watched.poll)
    assert not watched.is_in(2 * TIME_MS)
    watched.poll()
    assert watched.is_in(1_000)
    assert health(watched.client).state == "ok"
    assert [one.offset for one in watched.poll(3)] == [1, 2, 3]
    assert [len(one.revoked) for one in watched.client.notices if one.revoked] == [1]


def test_acks_and_extensions_from_other_threads_keep_the_member_in(watched: Watched) -> None:
    first, second, third = in_thread(lambda: watched.poll(3))
    for record in (first, second):
        assert watched.is_in(TIME_MS - 100)
        watched.client.ack(record)
    in_flight = watched.client.core.in_flight
    assert in_flight.extend(third, watched.world.now_ms, 3 * TIME_MS)
    assert watched.is_in(3 * TIME_MS - 100)
    assert not watched.is_in(200)


def test_thread_still_waiting_in_poll_keeps_the_member_in(watched: Watched) -> None:
    with watched.liveness:
        in_thread(watched.poll)
        assert watched.is_in(100 * TIME_MS)


def test_successive_short_lived_threads_can_leave_gaps(watched: Watched) -> None:
    """With a timer, for example, each thread processes what it polled and then ends."""

    def work() -> None:
        for record in watched.poll():
            watched.client.ack(record)

    in_thread(work)
    in_thread(work)
    assert watched.is_in(100 * TIME_MS)


def test_successive_threads_are_recognized_even_if_the_first_gap_was_too_long(
    watched: Watched,
) -> None:
    """A non-blocking poll gets nothing until the rejoin, so the member must not leave again."""
    in_thread(lambda: watched.poll(0))
    assert not watched.is_in(2 * TIME_MS)
    in_thread(lambda: watched.poll(0))
    assert watched.is_in(100 * TIME_MS)


def test_batch_acked_as_a_whole_gets_the_time_of_all_its_records(watched: Watched) -> None:
    def poll_list() -> None:
        assert len(watched.poll(4)) == 4
        (block,) = watched.client.core.in_flight.partitions[ZERO].blocks
        assert block.poll_batch is not None
        block.poll_batch.since_ms += 3 * TIME_MS  # as `Group.poll` does for such batches

    in_thread(poll_list)
    assert watched.is_in(4 * TIME_MS - 100)
    assert not watched.is_in(200)
