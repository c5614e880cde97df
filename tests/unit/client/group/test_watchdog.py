"""A hung deserializer, and the work that continues without it."""

import contextlib
from collections.abc import Callable

import pytest

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.fetch.deserializing import DeserializerMonitor
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.watchdog import DeserializerWatchdog
from ringlog.client.protocol.groups import PartitionSet
from tests.unit.client.group.group_world import joined
from tests.unit.client.group.scripted_coordinator import UUID

LATE_MS = 1_000
LOST_MS = 3 * LATE_MS


class Hung:
    """A member with six records, whose deserializer hangs on one of them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **settings: object) -> None:
        world, client = joined(6, 1, max_processing_ms=LATE_MS, max_attempts=3, **settings)
        self.world, self.client, self.ledger = world, client, world.coordinator.ledger()
        self.meanwhile: dict[bytes | None, Callable[[], None]] = {}
        monkeypatch.setattr(
            "ringlog.client.consumer.record_decoder.monotonic_ms", lambda: world.now_ms
        )
        shown, lock = DeserializerMonitor(), contextlib.nullcontext()
        client.sources = [
            RecordDecoder(one, lock, None, self.parse, deserializing=shown)
            for one in (client.ranges, client.fetcher)
        ]
        watchdog, turn = (
            DeserializerWatchdog(client.core, client.prefetched, shown, lock, lambda: None),
            client.turn,
        )

        def turn_both() -> bool:
            watchdog.tick(world.now_ms)
            return turn()

        monkeypatch.setattr(client, "turn", turn_both)

    def parse(self, value: bytes | None) -> bytes | None:
        """Run the test's steps inside the hung call, standing in for the other threads."""
        self.client.prefetched.is_taking = True
        self.meanwhile.pop(value, lambda: None)()
        self.client.prefetched.is_taking = False
        return value

    def rest(self) -> list[tuple[int, int]]:
        """Ack all remaining records and return their (offset, attempt) pairs."""
        found = []
        for _ in range(6):
            records = self.client.take()
            found += [(one.offset, one.attempt) for one in records]
            self.client.ack(*records)
            self.world.run(100)
        assert not self.meanwhile
        return sorted(found)

    @property
    def keeps(self) -> list[PartitionSet] | None:
        hanging = self.client.member.hanging
        return None if hanging is None else hanging.keeps


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_late_deserializer_keeps_its_partition_and_costs_no_attempt_if_it_returns(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, mode: str
) -> None:
    hung, response = Hung(monkeypatch, group_mode=mode), []

    def wait() -> None:
        for time_ms in (LATE_MS - 50, 50, LOST_MS - LATE_MS - 50):
            hung.world.run(time_ms)
            response.append(hung.keeps)

    hung.meanwhile[b"0:2"] = wait
    assert hung.rest() == [(offset, 1) for offset in range(6)]
    assert response == [None, *[[PartitionSet("t", UUID, [0])]] * 2]
    assert (hung.keeps, hung.ledger.parked) == (None, [])
    assert caplog.text.count("more than 1000 ms on t-0 at offset 2") == 1


@pytest.mark.parametrize("offset", [0, 2, 5])
@pytest.mark.parametrize(
    "settings", [{}, {"retry_order": "key"}, {"retry_order": "block"}, {"group_mode": "shared"}]
)
def test_hung_record_is_dead_lettered_and_the_others_are_delivered_once(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, object], offset: int
) -> None:
    hung, response = Hung(monkeypatch, **settings), []

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        response.append((hung.keeps, list(hung.ledger.parked), dict(hung.ledger.leased)))

    hung.meanwhile[b"0:%d" % offset] = wait
    assert hung.rest() == [(one, 1) for one in range(6) if one != offset]
    assert response == [([], [offset], {})]
    assert (hung.keeps, hung.ledger.committed) == (None, 6)


def test_leases_taken_by_the_hung_poll_are_returned_too(monkeypatch: pytest.MonkeyPatch) -> None:
    hung, leased = Hung(monkeypatch, group_mode="shared"), []
    hung.client.handle_events()
    hung.client.core.in_flight.poll_batch = PollBatch(2**62, is_returned=False)
    assert hung.client.offsets(2) == [0, 1]

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        leased.append(dict(hung.ledger.leased))

    hung.meanwhile[b"0:3"] = wait
    hung.client.take()
    assert (leased, hung.ledger.parked) == ([{}], [3])


def test_without_dead_letters_no_record_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    hung, response = Hung(monkeypatch, dead_letter_topic=""), []

    def wait() -> None:
        hung.world.run(2 * LOST_MS)
        response.append(hung.keeps)

    hung.meanwhile[b"0:2"] = wait
    assert hung.rest() == [(offset, 1) for offset in range(6)]
    assert response == [[PartitionSet("t", UUID, [0])]]


@pytest.mark.parametrize("is_list", [False, True])
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_records_held_by_the_application_do_not_time_out_during_the_hang(
    monkeypatch: pytest.MonkeyPatch, mode: str, *, is_list: bool
) -> None:
    hung, response = Hung(monkeypatch, group_mode=mode, ack_timeout_ms=500), []
    in_flight = hung.client.core.in_flight
    hung.client.handle_events()
    in_flight.poll_batch = PollBatch(hung.world.now_ms) if is_list else None
    assert hung.client.offsets(2) == [0, 1]
    in_flight.poll_batch = None

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        response.append((dict(hung.ledger.retries), dict(hung.ledger.leased)))

    hung.meanwhile[b"0:3"] = wait
    hung.client.take()
    assert (response, hung.ledger.parked) == ([({}, {})], [3])
    hung.world.run(500)
    assert mode == "shared" or 0 in hung.ledger.retries, "its timeout resumes"
