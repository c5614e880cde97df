"""Taking records, waiting for them and reporting events."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest

from ringlog.client.consumer.poller import Poller
from ringlog.client.consumer.record_decoder import Sink
from ringlog.client.errors import (
    ClientClosed,
    DeserializationFailed,
    OffsetOutOfRange,
    PartitionDamaged,
)
from ringlog.client.fetch.gaps import BeyondEnd, Lost
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.io_driver import GroupAgent
from ringlog.client.network.io_thread import monotonic_ms
from ringlog.client.runtime.signal_safe import Monitor
from ringlog.storage.types import TopicPartition
from tests.unit.client.agent_world import AgentWorld

FAR_S = 20


class PollerWorld(AgentWorld):
    """One partition with ten fetched records."""

    def __init__(
        self,
        *,
        value: Callable[[bytes | None], object] | None = None,
        on_lost: Callable[[Lost], object] | None = None,
    ) -> None:
        super().__init__()
        self.poller = Poller(
            self.agent, key=None, value=value, on_lost=on_lost, check_open=self.check_open
        )
        self.leader.append(0, 10)
        self.assign(0)
        self.run()

    def poll(self, most: int = 500, wait_ms: int = 0) -> list[int]:
        return [
            one.offset
            for one in self.run_operation(self.poller.poll(most, monotonic_ms() + wait_ms))
        ]


def test_buffered_records_return_at_once_and_a_timeout_returns_none() -> None:
    world = PollerWorld()
    assert world.poll(4) == [0, 1, 2, 3]
    assert world.poll() == [4, 5, 6, 7, 8, 9]
    assert world.poll() == []


def mock_group(world):
    group = world.poller.group = create_autospec(GroupAgent, instance=True)
    group.has_events = group.is_idle = False
    group.core = SimpleNamespace(
        in_flight=InFlightRecords(),
        pacing=SimpleNamespace(is_delaying=False, delays_loop=False),
        dispatcher=SimpleNamespace(
            paces_loop=False,
            holds_back_retries=lambda _now_ms: False,
            prefetching=SimpleNamespace(missing_partition=lambda: None),
        ),
        member=SimpleNamespace(session_left_ms=lambda _now_ms: 1),
    )
    return group


def test_group_learns_how_long_an_empty_poll_waited() -> None:
    world = PollerWorld()
    group = mock_group(world)
    assert world.poll()
    group.waited.assert_not_called()
    assert world.poll(wait_ms=200) == []
    assert 0 < group.waited.call_args.args[0] < FAR_S * 1_000


@pytest.mark.parametrize("interruption", [asyncio.CancelledError, KeyboardInterrupt])
def test_group_learns_of_a_wait_that_is_interrupted(interruption) -> None:
    world = PollerWorld()
    group = mock_group(world)
    assert world.poll()
    call = world.poller.poll(500, monotonic_ms() + FAR_S * 1_000)
    next(call)
    with pytest.raises(interruption):
        call.throw(interruption())
    group.waited.assert_called_once()


def test_retries_go_first_without_starving_other_records() -> None:
    world, again = PollerWorld(), PollerWorld()
    again.poll(5)
    world.poller._sources.insert(0, again.poller._sources[0])
    assert [world.poll(2) for _ in range(6)] == [[5, 6], [0, 1], [7, 8], [2, 3], [9, 4], [5, 6]]


def test_taking_records_frees_buffer_space_at_once() -> None:
    world = PollerWorld()
    world.leader.append(0, 5)
    assert len(world.poll()) == 10
    # Taking the records woke the I/O thread.
    assert world.fetcher.has_records


def test_io_thread_is_woken_only_when_buffer_space_is_freed() -> None:
    world = PollerWorld()
    world.leader.append(0, 5)
    world.run()
    last_turn_ms = world.now_ms
    world.poll(9)
    assert world.now_ms == last_turn_ms
    world.poll(1)
    assert world.now_ms > last_turn_ms


def test_a_record_that_comes_later_ends_the_wait() -> None:
    world = PollerWorld()
    world.poll()
    world.leader.append(0, 1)
    later = threading.Timer(0.01, world.run)
    later.start()
    assert world.poll(wait_ms=FAR_S * 1000) == [10]
    later.join()


def test_last_record_time_changes_only_with_records() -> None:
    world = PollerWorld()
    world.poller.last_record_ms = 0
    world.poll()
    moved = world.poller.last_record_ms
    assert moved > 0
    world.poller.last_record_ms = 0
    world.poll()
    assert world.poller.last_record_ms == 0


def test_error_is_raised_only_when_no_record_precedes_it() -> None:
    world = PollerWorld()
    world.partition_state().halt(PartitionDamaged("bad"))
    assert len(world.poll()) == 10
    with pytest.raises(PartitionDamaged):
        world.poll()
    assert world.poll() == []


def test_a_closed_consumer_raises_before_anything_else() -> None:
    world = PollerWorld()
    world.closed = True
    with pytest.raises(ClientClosed):
        world.poll()


def test_closing_ends_a_wait() -> None:
    world = PollerWorld()
    world.poll()

    def close() -> None:
        world.closed = True
        world.agent.on_client_ended(ClientClosed("closed"))

    later = threading.Timer(0.01, close)
    later.start()
    with pytest.raises(ClientClosed):
        world.poll(wait_ms=FAR_S * 1000)
    later.join()


def test_close_from_a_callback_is_noticed_before_waiting() -> None:
    def close(_event: Lost) -> None:
        world.closed = True

    world = PollerWorld(on_lost=close)
    world.poll()
    world.fetcher.lost.append(Lost(world.topic_partition(), 0, 5))
    with pytest.raises(ClientClosed):
        world.poll(wait_ms=FAR_S * 1000)


def test_records_arriving_just_after_an_empty_take_are_noticed_before_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = PollerWorld()
    take = world.poller._sources[0][1].take
    late = [0]

    def too_early(most: int, sink: Sink, *, raises: bool, until_ms: int) -> int:
        return late.pop() if late else take(most, sink, raises=raises, until_ms=until_ms)

    monkeypatch.setattr(world.poller._sources[0][1], "take", too_early)
    assert len(world.poll()) == 10


# -- Iteration -------------------------------------------------------------------------------


def test_fill_prefetches_records_once() -> None:
    world = PollerWorld()
    world.run_operation(world.poller.fill(monotonic_ms()))
    world.run_operation(world.poller.fill(monotonic_ms()))
    assert world.poller.prefetched.first_offset(world.topic_partition()) == 0
    assert world.partition_state().position == 10
    assert world.poller.prefetched.pop().offset == 0
    assert world.poll(3) == [1, 2, 3]
    assert world.poll() == [4, 5, 6, 7, 8, 9]


def test_fill_takes_nothing_while_records_are_prefetched() -> None:
    world = PollerWorld()
    world.leader.append(0, 1_000)
    world.run()
    world.run_operation(world.poller.fill(monotonic_ms()))
    assert world.partition_state().position == 500
    world.run_operation(world.poller.fill(monotonic_ms()))
    assert world.partition_state().position == 500


def test_fill_returns_on_timeout() -> None:
    world = PollerWorld()
    world.poll()
    world.run_operation(world.poller.fill(monotonic_ms()))
    assert not world.poller.prefetched


# -- Events ----------------------------------------------------------------------------------


def test_lost_ranges_are_reported_before_records_and_survive_a_callback_error() -> None:
    reported: list[Lost] = []

    def on_lost(event: Lost) -> None:
        reported.append(event)
        raise RuntimeError("no")

    world = PollerWorld(on_lost=on_lost)
    events = [Lost(world.topic_partition(), 0, 5), Lost(world.topic_partition(), 7, 9)]
    world.fetcher.lost += events
    for count in (1, 2):
        with pytest.raises(RuntimeError, match="no"):
            world.poll()
        assert reported == events[:count]
    assert len(world.poll()) == 10


def test_added_partitions_are_reported_once_or_dropped_without_a_callback() -> None:
    world = PollerWorld()
    world.agent.new_partitions = [world.topic_partition(7)]
    world.poll()
    reported: list[list[TopicPartition]] = []
    world.poller.on_assign = reported.append
    world.poll()
    world.agent.new_partitions = [world.topic_partition(8), world.topic_partition(9)]
    world.poll()
    assert reported == [[world.topic_partition(8), world.topic_partition(9)]]


def test_a_callback_may_poll() -> None:
    inner: list[int] = []
    world = PollerWorld(on_lost=lambda _event: inner.extend(world.poll(4)))
    world.fetcher.lost.append(Lost(world.topic_partition(), 0, 5))
    assert world.poll() == [4, 5, 6, 7, 8, 9]
    assert inner == [0, 1, 2, 3]


def test_an_event_alone_does_not_end_the_wait() -> None:
    reported: list[Lost] = []
    world = PollerWorld(on_lost=reported.append)
    world.poll()
    world.fetcher.lost.append(Lost(world.topic_partition(), 0, 5))
    world.leader.append(0, 1)
    later = threading.Timer(0.01, world.run)
    later.start()
    assert world.poll(wait_ms=FAR_S * 1000) == [10]
    later.join()
    assert len(reported) == 1


def test_without_a_callback_each_gap_raises_once() -> None:
    world = PollerWorld()
    world.fetcher.lost += [
        Lost(world.topic_partition(), 3, 7),
        BeyondEnd(world.topic_partition(), 90, 10),
    ]
    for text in ("t-0: offsets 3 to 7", "t-0: offset 90 is beyond the end of the log"):
        with pytest.raises(OffsetOutOfRange, match=text):
            world.poll()
    assert not world.fetcher.lost


# -- Several threads -------------------------------------------------------------------------


def test_slow_deserializer_does_not_block_another_thread_past_its_timeout() -> None:
    inside, go_on = threading.Event(), threading.Event()

    def slow(value: bytes | None) -> bytes | None:
        inside.set()
        assert go_on.wait(FAR_S)
        return value

    world = PollerWorld(value=slow)
    taken: list[int] = []
    other = threading.Thread(target=lambda: taken.extend(world.poll()))
    other.start()
    assert inside.wait(FAR_S)
    assert world.poll(wait_ms=5) == []
    # The I/O thread, which needs the fetcher, is not blocked either.
    changed = world.agent.changed
    assert isinstance(changed, Monitor)
    assert changed.acquire(timeout=FAR_S)
    changed.release()
    go_on.set()
    other.join()
    assert taken == list(range(10))


def test_different_threads_can_poll_one_after_another() -> None:
    world = PollerWorld()
    assert world.poll(3) == [0, 1, 2]
    taken: list[int] = []
    other = threading.Thread(target=lambda: taken.extend(world.poll(4, wait_ms=5)))
    other.start()
    other.join()
    assert taken == [3, 4, 5, 6]


def test_polling_inside_a_deserializer_is_refused() -> None:
    world = PollerWorld(value=lambda _value: world.poll())
    with pytest.raises(DeserializationFailed, match="a deserializer asked for records"):
        world.poll()


@pytest.fixture
def eager_threads() -> Iterator[None]:
    """Make threads switch as often as possible, to expose missing locks."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.usefixtures("eager_threads")
def test_threads_that_poll_and_iterate_get_each_record_once() -> None:
    world = PollerWorld()
    for _ in range(30):
        world.leader.append(0, 100)
    seen: list[int] = []

    def poll() -> None:
        while len(seen) < 3_010:
            seen.extend(world.poll(3, wait_ms=1))

    def iterate() -> None:
        while len(seen) < 3_010:
            try:
                seen.append(world.poller.prefetched.pop().offset)
            except IndexError:
                world.run_operation(world.poller.fill(monotonic_ms() + 1))

    threads = [threading.Thread(target=work) for work in (poll, iterate, poll, iterate)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(seen) == list(range(3_010))


def test_forked_child_gets_an_unlocked_lock() -> None:
    world = PollerWorld()
    taken = threading.Event()
    done = threading.Event()

    def hold() -> None:
        world.poller._taking.acquire()
        taken.set()
        done.wait(FAR_S)

    other = threading.Thread(target=hold)
    other.start()
    assert taken.wait(FAR_S)
    world.poller.on_forked()
    assert len(world.poll()) == 10
    done.set()
    other.join()
