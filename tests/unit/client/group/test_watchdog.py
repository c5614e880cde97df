"""A hung deserializer, and the work that continues without it."""

import contextlib
from collections.abc import Callable

import pytest

from ringlog.client.consumer.record_decoder import HandOut
from ringlog.client.fetch.deserializing import Deserializing
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.group.watchdog import Overseer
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
        shown, lock = Deserializing(), contextlib.nullcontext()
        client.sources = [
            HandOut(one, lock, None, self.parse, deserializing=shown)
            for one in (client.ranges, client.fetcher)
        ]
        overseer, turn = Overseer(client.core, client.ahead, shown, lock, lambda: None), client.turn

        def turn_both() -> bool:
            overseer.turn(world.now_ms)
            return turn()

        monkeypatch.setattr(client, "turn", turn_both)

    def parse(self, value: bytes | None) -> bytes | None:
        """Run the test's steps inside the hung call, standing in for the other threads."""
        self.client.ahead.is_taking = True
        self.meanwhile.pop(value, lambda: None)()
        self.client.ahead.is_taking = False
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
    hung, said = Hung(monkeypatch, group_mode=mode), []

    def wait() -> None:
        for time_ms in (LATE_MS - 50, 50, LOST_MS - LATE_MS - 50):
            hung.world.run(time_ms)
            said.append(hung.keeps)

    hung.meanwhile[b"0:2"] = wait
    assert hung.rest() == [(offset, 1) for offset in range(6)]
    assert said == [None, *[[PartitionSet("t", UUID, [0])]] * 2]
    assert (hung.keeps, hung.ledger.parked) == (None, [])
    assert caplog.text.count("more than 1000 ms with t-0 at offset 2") == 1


@pytest.mark.parametrize("offset", [0, 2, 5])
@pytest.mark.parametrize(
    "settings", [{}, {"retry_order": "key"}, {"retry_order": "block"}, {"group_mode": "shared"}]
)
def test_hung_record_is_dead_lettered_and_the_others_are_delivered_once(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, object], offset: int
) -> None:
    hung, said = Hung(monkeypatch, **settings), []

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        said.append((hung.keeps, list(hung.ledger.parked), dict(hung.ledger.leased)))

    hung.meanwhile[b"0:%d" % offset] = wait
    assert hung.rest() == [(one, 1) for one in range(6) if one != offset]
    assert said == [([], [offset], {})]
    assert (hung.keeps, hung.ledger.committed) == (None, 6)


def test_leases_taken_by_the_hung_poll_are_returned_too(monkeypatch: pytest.MonkeyPatch) -> None:
    hung, leased = Hung(monkeypatch, group_mode="shared"), []
    hung.client.attend()
    hung.client.core.held.listing = Listing(2**62, is_returned=False)
    assert hung.client.offsets(2) == [0, 1]

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        leased.append(dict(hung.ledger.leased))

    hung.meanwhile[b"0:3"] = wait
    hung.client.take()
    assert (leased, hung.ledger.parked) == ([{}], [3])


def test_without_dead_letters_no_record_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    hung, said = Hung(monkeypatch, dead_letter_topic=""), []

    def wait() -> None:
        hung.world.run(2 * LOST_MS)
        said.append(hung.keeps)

    hung.meanwhile[b"0:2"] = wait
    assert hung.rest() == [(offset, 1) for offset in range(6)]
    assert said == [[PartitionSet("t", UUID, [0])]]


@pytest.mark.parametrize("is_list", [False, True])
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_records_held_by_the_application_do_not_time_out_during_the_hang(
    monkeypatch: pytest.MonkeyPatch, mode: str, *, is_list: bool
) -> None:
    hung, said = Hung(monkeypatch, group_mode=mode, ack_timeout_ms=500), []
    held = hung.client.core.held
    hung.client.attend()
    held.listing = Listing(hung.world.now_ms) if is_list else None
    assert hung.client.offsets(2) == [0, 1]
    held.listing = None

    def wait() -> None:
        hung.world.run(LOST_MS + 500)
        said.append((dict(hung.ledger.retries), dict(hung.ledger.leased)))

    hung.meanwhile[b"0:3"] = wait
    hung.client.take()
    assert (said, hung.ledger.parked) == ([({}, {})], [3])
    hung.world.run(500)
    assert mode == "shared" or 0 in hung.ledger.retries, "its timeout resumes"
