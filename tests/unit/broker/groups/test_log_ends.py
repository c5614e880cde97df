"""Tracking of partition end offsets: which leaders are polled, when, and what is cached."""

from collections.abc import Callable, Sequence

from ringlog.broker.groups.log_ends import (
    FAILED_PAUSE_MS,
    PERSISTENT_ERROR_MS,
    RELIST_PAUSE_MS,
    WAIT_MS,
    Ends,
    Key,
    LatestEnd,
    LatestEnds,
    LogEndTracker,
)
from ringlog.broker.network.internal_client import OnResponse
from ringlog.broker.runtime.timers import HeapTimer, TimerHeap
from ringlog.client.errors import ErrorInfo, LeaderNotAvailable, NoBrokerReachable, PartitionDamaged
from ringlog.client.network.requests import AtBroker, AtLeader, Response, Route
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.messages import Message
from ringlog.client.protocol.replicas import PartitionEnds, WatchEndsRequest, WatchEndsResponse
from ringlog.storage.types import Buffer

UUID = b"u" * 16
AWAY = LeaderNotAvailable("nobody leads it: broker 2 is not there").info()


class World:
    """A fake clock, an internal client that records requests, and partition leaders."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.timers = TimerHeap()
        self.asked: list[tuple[int, WatchEndsRequest, OnResponse]] = []
        self.questions: list[tuple[AtLeader, Message, OnResponse]] = []
        """Requests sent by `fetch_latest`."""
        self.leaders: list[int | ErrorInfo] = [1, 1, 2]
        self.news: list[Key] = []
        self.book = LogEndTracker(self, self, lambda _topic, _uuid: self.leaders)

    def monotonic_ms(self) -> int:
        return self.now_ms

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> HeapTimer:
        return self.timers.call_at(monotonic_ms, callback)

    def request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
    ) -> None:
        del frames, timeout_ms
        if isinstance(route, AtLeader):
            self.questions.append((route, body, on_done))
            return
        assert isinstance(route, AtBroker)
        assert isinstance(body, WatchEndsRequest)
        self.asked.append((route.broker_id, body, on_done))

    def close(self) -> None:
        """Do nothing."""

    def advance(self, by_ms: int) -> None:
        self.now_ms += by_ms
        self.timers.run_due(self.now_ms)

    def watch(self, *numbers: int) -> None:
        for number in numbers:
            self.book.watch("t", UUID, number, self.note)

    def note(self, key: Key) -> None:
        self.news.append(key)

    def answer(self, *changed: PartitionEnds) -> None:
        _, _, on_done = self.asked.pop(0)
        on_done(Response(body=WatchEndsResponse(list(changed))))


def test_each_leader_gets_one_request_with_no_wait_for_unknown_partitions() -> None:
    world = World()
    world.watch(0, 1, 2)
    world.advance(1)
    assert [(leader, len(body.partitions), body.wait_ms) for leader, body, _ in world.asked] == [
        (1, 2, 0),
        (2, 1, 0),
    ]
    world.advance(10_000)
    assert len(world.asked) == 2


def test_reported_offsets_are_cached_and_listeners_are_notified() -> None:
    world = World()
    world.watch(0)
    world.advance(1)
    assert world.book.known((UUID, 0)) is None
    world.answer(PartitionEnds(0, 5, 9))
    assert world.book.known((UUID, 0)) == Ends(5, 9)
    assert world.news == [(UUID, 0)]
    world.advance(RELIST_PAUSE_MS - 1)
    assert world.asked == []
    world.advance(1)
    ((_, body, _),) = world.asked
    assert (body.wait_ms, body.partitions[0].log_start, body.partitions[0].high_watermark) == (
        WAIT_MS,
        5,
        9,
    )
    world.answer()
    assert world.news == [(UUID, 0)]


def test_deposed_leader_cannot_lower_the_offsets() -> None:
    world = World()
    world.watch(0)
    world.advance(1)
    world.answer(PartitionEnds(0, 5, 9))
    world.advance(RELIST_PAUSE_MS)
    world.answer(PartitionEnds(0, 4, 8))
    assert world.book.known((UUID, 0)) == Ends(5, 9)
    assert world.news == [(UUID, 0)]


def test_error_is_kept_until_the_leader_responds_again() -> None:
    world = World()
    world.watch(0, 1)
    world.advance(1)
    refusal = ErrorInfo(11, "not the leader", "look")
    world.answer(PartitionEnds(0, -1, -1, refusal), PartitionEnds(1, 0, 4))
    assert world.book.error((UUID, 0)) == refusal
    assert world.book.error((UUID, 1)) is None
    world.advance(RELIST_PAUSE_MS)
    assert world.asked == []
    world.advance(FAILED_PAUSE_MS)
    world.answer(PartitionEnds(0, 0, 2))
    assert world.book.error((UUID, 0)) is None


def test_unresponsive_and_missing_leaders_are_retried() -> None:
    world = World()
    world.leaders = [1, AWAY]
    world.watch(0, 1)
    world.advance(1)
    ((leader, body, on_done),) = world.asked
    assert (leader, len(body.partitions)) == (1, 1)
    world.asked.clear()
    on_done(Response(error=NoBrokerReachable("away"), sent=False))
    failure = world.book.error((UUID, 0))
    assert failure is not None
    assert "away" in failure.cause
    world.leaders = [1, 1]
    world.advance(FAILED_PAUSE_MS)
    ((_, body, _),) = world.asked
    assert len(body.partitions) == 2


def test_partition_without_listeners_is_forgotten() -> None:
    world = World()
    world.watch(0, 1)
    other: list[Key] = []
    world.book.watch("t", UUID, 1, other.append)
    world.book.forget([(UUID, 0), (UUID, 1), (UUID, 7)], world.note)
    world.advance(1)
    ((_, body, _),) = world.asked
    assert [row.partition for row in body.partitions] == [1]
    world.answer(PartitionEnds(0, 0, 2), PartitionEnds(5, 0, 2))
    assert (world.news, other) == ([], [(UUID, 1)])


def test_fetch_latest_returns_the_current_end_or_an_error() -> None:
    world = World()
    results: list[LatestEnds] = []
    key = (UUID, 1)
    for answer in (
        Response(body=m.ListOffsetsResponse([m.ListOffsetsResult(9, -1)])),
        Response(
            body=m.ListOffsetsResponse([m.ListOffsetsResult(-1, -1, ErrorInfo(11, "no", ""))])
        ),
        Response(error=NoBrokerReachable("away"), sent=False),
    ):
        world.book.fetch_latest({key: "t"}, results.append)
        route, body, on_done = world.questions.pop()
        assert route == AtLeader("t", 1)
        assert body == m.ListOffsetsRequest([m.ListOffsetsPartition("t", UUID, 1, m.LATEST)], True)
        on_done(answer)
    assert results == [
        {key: LatestEnd(9, -1)},
        {key: ErrorInfo(11, "no")},
        {key: ErrorInfo(0, "away")},
    ]


def test_request_level_damage_error_applies_only_to_the_routing_partition() -> None:
    world, damage = World(), PartitionDamaged("t-0 is damaged")
    world.leaders = [1, 1]
    results: list[LatestEnds] = []
    world.book.fetch_latest({(UUID, 0): "t", (UUID, 1): "t"}, results.append)
    world.questions.pop()[2](Response(error=damage))
    assert results == [{(UUID, 0): damage.info(), (UUID, 1): ErrorInfo(0, damage.cause)}]


def test_shortened_log_is_reported_only_after_confirmation() -> None:
    world, key = World(), (UUID, 0)
    world.watch(0)
    for end in (10, 3):
        assert world.book.end_below(key, 10) is None
        world.advance(RELIST_PAUSE_MS)
        world.answer(PartitionEnds(0, 0, end))
    for answer in (
        Response(body=m.ListOffsetsResponse([m.ListOffsetsResult(10, -1)])),
        Response(error=NoBrokerReachable("away"), sent=False),
        Response(body=m.ListOffsetsResponse([m.ListOffsetsResult(3, -1)])),
    ):
        assert [world.book.end_below(key, 10) for _ in range(2)] == [None, None]
        world.questions.pop()[2](answer)
        assert world.questions == []
    assert world.book.end_below(key, 10) == 3
    assert world.book.end_below(key, 3) is None
    assert world.book.end_below(key, 10) is None, "the confirmation is outdated"


def test_fetch_latest_sends_one_request_per_leader_and_combines_the_results() -> None:
    world = World()
    world.leaders = [1, 2, 1, AWAY, AWAY]
    results: list[LatestEnds] = []
    world.book.fetch_latest({(UUID, number): "t" for number in range(5)}, results.append)
    asked = []
    for _, body, on_done in world.questions:
        assert results == []
        assert isinstance(body, m.ListOffsetsRequest)
        numbers = [row.partition for row in body.partitions]
        asked.append(numbers)
        on_done(Response(body=m.ListOffsetsResponse([m.ListOffsetsResult(n, -1) for n in numbers])))
    assert asked == [[0, 2], [1], [3], [4]]
    assert results == [{(UUID, number): LatestEnd(number, -1) for number in range(5)}]


def test_new_leader_is_polled_immediately_even_if_the_old_one_hangs() -> None:
    world = World()
    world.watch(0, 1, 2)
    world.advance(1)
    (_, _, hung), _ = world.asked
    world.asked.clear()
    world.book.on_leaders_changed()
    world.advance(1)
    assert world.asked == [], "an unchanged leader is not polled twice"
    world.leaders = [2, AWAY, 2]
    world.book.on_leaders_changed()
    world.advance(1)
    ((leader, body, _),) = world.asked
    assert (leader, [row.partition for row in body.partitions]) == (2, [0, 2])
    hung(Response(error=NoBrokerReachable("away"), sent=True))
    assert world.book.error((UUID, 0)) is None, "the new leader is polled"
    world.answer(PartitionEnds(0, 5, 9))
    assert world.book.known((UUID, 0)) == Ends(5, 9)


def test_leader_lookup_is_retried_until_there_is_a_leader() -> None:
    world = World()
    world.leaders = [AWAY]
    world.watch(0)
    for _ in range(3):
        world.advance(FAILED_PAUSE_MS)
    world.leaders = [2]
    world.advance(FAILED_PAUSE_MS)
    assert [leader for leader, _, _ in world.asked] == [2]


def test_only_a_later_epoch_can_lower_the_offsets() -> None:
    world, key, starts = World(), (UUID, 0), ((1, 0), (3, 5))
    world.watch(0)

    def report(found: PartitionEnds) -> tuple[Ends | None, int | None]:
        world.advance(RELIST_PAUSE_MS)
        world.answer(found)
        return world.book.known(key), world.book.epoch(key)

    assert report(PartitionEnds(0, 2, 9, None, 1, starts[:1])) == (Ends(2, 9), 1)
    assert report(PartitionEnds(0, 0, 7, None, 3, starts)) == (Ends(0, 7), 3)
    assert world.book.has_lost(key, ((1, 9),))
    assert report(PartitionEnds(0, 0, 4, None, 1, starts[:1])) == (Ends(0, 7), 3)
    assert world.book.end_of(key, 1) == 5
    assert not world.book.has_lost(key, ((1, 9),)), "the older leader may be the only one"
    assert report(PartitionEnds(0, 0, 8)) == (Ends(0, 8), -1), "an older version leads"
    assert world.book.end_of(key, 1) is None


def test_leaderless_partition_has_an_error_until_a_leader_responds() -> None:
    world = World()
    world.watch(0)
    world.advance(1)
    world.answer(PartitionEnds(0, 0, 5))
    world.leaders[0] = AWAY
    world.advance(RELIST_PAUSE_MS)
    assert world.book.error((UUID, 0)) is not None
    assert world.book.persistent_error((UUID, 0)) is None, "it may be an election"
    world.advance(PERSISTENT_ERROR_MS)
    assert world.book.persistent_error((UUID, 0)) == AWAY
    world.leaders[0] = 1
    world.advance(FAILED_PAUSE_MS)
    assert world.asked[0][1].wait_ms == 0
    world.answer()  # nothing has changed
    assert world.book.error((UUID, 0)) is None
