"""Who polls, how long silence is waited for behind them, and what becomes of what they had."""

import contextlib
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import TypeVar, cast

import pytest

from ringlog.client.consumer import poll_liveness
from ringlog.client.consumer.poll_liveness import Presence
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.group.health import health_in_group
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.health import Health
from ringlog.client.protocol.groups import FAILING, LEAVING, GroupHeartbeatRequest
from ringlog.client.record import Record
from tests.unit.client.group.group_world import ZERO, Client, joined

T = TypeVar("T")
TIME_MS = 5_000
"""The group's ack timeout."""


class Watched:
    """A member with ten records, and who polls it."""

    def __init__(self) -> None:
        self.world, self.client = joined(ack_timeout_ms=TIME_MS)
        agent = SimpleNamespace(changed=contextlib.nullcontext(), wake=lambda: None)
        self.presence = Presence(self.client.core, self.client.ahead, cast("FetchAgent", agent))
        turn = self.client.turn

        def turn_both() -> bool:
            self.presence.turn(self.world.now_ms)
            return turn()

        self.client.turn = turn_both  # type: ignore[method-assign]  # as the client's agents

    def poll(self, most: int = 1) -> list[Record]:
        held = self.client.core.held
        with self.presence:
            held.listing = listing = Listing(self.world.now_ms)
            records = self.client.take(most)
            held.listing = None
        listing.is_single = len(records) == 1
        return records

    def is_in(self, after_ms: int) -> bool:
        self.world.run(after_ms)
        return bool(self.world.coordinator.members)

    def goodbyes(self) -> list[int]:
        heard = self.world.coordinator.heard
        epochs = [one.member_epoch for one in heard if isinstance(one, GroupHeartbeatRequest)]
        return [epoch for epoch in epochs if epoch in {LEAVING, FAILING}]


@pytest.fixture
def watched(monkeypatch: pytest.MonkeyPatch) -> Watched:
    made = Watched()
    monkeypatch.setattr(poll_liveness, "monotonic_ms", lambda: made.world.now_ms)
    return made


def in_thread(call: Callable[[], T]) -> T:
    """What it returns on a thread that has ended then."""
    results: list[T] = []
    thread = threading.Thread(target=lambda: results.append(call()), name="worker")
    thread.start()
    thread.join()
    return results[0]


def health(client: Client) -> Health:
    return health_in_group(client.core, Health("ok", 0, "", ""), client.world.now_ms)


def test_who_lives_may_be_silent_for_as_long_as_it_likes(watched: Watched) -> None:
    in_thread(watched.poll)
    watched.poll()
    assert watched.is_in(100 * TIME_MS)


def test_behind_a_thread_that_has_ended_its_record_has_failed_and_the_member_leaves(
    watched: Watched,
) -> None:
    (record,) = in_thread(watched.poll)
    assert watched.is_in(TIME_MS - 100)
    assert not watched.is_in(200)
    ledger = watched.world.coordinator.ledger()
    assert ledger.retries == {record.offset: 2}
    assert "'worker' polled last and has ended" in ledger.reasons[0]
    assert watched.goodbyes() == [LEAVING]
    said = health(watched.client)
    assert (said.state, said.why) == ("stuck", ledger.reasons[0])
    assert "poll joins again" in said.hint
    assert not watched.is_in(100 * TIME_MS), "nor does it come back by itself"


def test_of_several_records_none_is_blamed_alone(watched: Watched) -> None:
    """Not by its time either, which ends in the same moment."""
    assert len(in_thread(lambda: watched.poll(4))) == 4
    assert not watched.is_in(TIME_MS + 100)
    assert watched.goodbyes() == [FAILING]
    assert watched.world.coordinator.ledger().retries == {}


def test_the_next_poll_joins_again_and_hears_what_was_lost(watched: Watched) -> None:
    in_thread(watched.poll)
    assert not watched.is_in(2 * TIME_MS)
    watched.poll()
    assert watched.is_in(1_000)
    assert health(watched.client).state == "ok"
    assert [one.offset for one in watched.poll(3)] == [1, 2, 3]
    assert [len(one.revoked) for one in watched.client.notices if one.revoked] == [1]


def test_verdicts_and_time_that_is_asked_for_say_that_others_work_on(watched: Watched) -> None:
    first, second, third = in_thread(lambda: watched.poll(3))
    for record in (first, second):
        assert watched.is_in(TIME_MS - 100)
        watched.client.ack(record)
    held = watched.client.core.held
    assert held.extend(third, watched.world.now_ms, 3 * TIME_MS)
    assert watched.is_in(3 * TIME_MS - 100)
    assert not watched.is_in(200)


def test_who_still_waits_in_a_poll_is_there(watched: Watched) -> None:
    with watched.presence:
        in_thread(watched.poll)
        assert watched.is_in(100 * TIME_MS)


def test_threads_that_take_turns_may_be_silent_in_between(watched: Watched) -> None:
    """As a timer has them: each works off what it got, and ends."""

    def work() -> None:
        for record in watched.poll():
            watched.client.ack(record)

    in_thread(work)
    in_thread(work)
    assert watched.is_in(100 * TIME_MS)


def test_threads_that_take_turns_are_known_though_the_first_silence_was_too_long(
    watched: Watched,
) -> None:
    """Polls that do not wait find nothing before the member has joined: it left again each time."""
    in_thread(lambda: watched.poll(0))
    assert not watched.is_in(2 * TIME_MS)
    in_thread(lambda: watched.poll(0))
    assert watched.is_in(100 * TIME_MS)


def test_a_list_with_one_verdict_has_the_time_of_all_its_records(watched: Watched) -> None:
    def poll_list() -> None:
        assert len(watched.poll(4)) == 4
        (block,) = watched.client.core.held.partitions[ZERO].blocks
        assert block.listing is not None
        block.listing.since_ms += 3 * TIME_MS  # as `calls` has it where lists are acked

    in_thread(poll_list)
    assert watched.is_in(4 * TIME_MS - 100)
    assert not watched.is_in(200)
