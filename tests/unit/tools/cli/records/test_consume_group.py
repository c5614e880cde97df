"""Tests for the output, acknowledgements and stop conditions of `ringlog consume --group`."""

import io
import sys
import time
from bisect import insort
from collections.abc import Callable
from typing import ClassVar, Self
from unittest.mock import Mock

import pytest

from ringlog.client import Record
from ringlog.client.errors import LeaderNotAvailable, RinglogError, UnknownGroup
from ringlog.client.fetch.gaps import raise_lost
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group_info import GroupInfo, GroupProgress
from ringlog.client.health import Health
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.records import consume_group, leaders
from tests.unit.client.group.group_world import joined


class World:
    """A group on a two-partition topic. Partition 0 has three records; another member owns 1."""

    log: ClassVar[list[Record]] = []
    acked: ClassVar[list[int]] = []
    elsewhere: ClassVar[list[int]] = []
    """Successive committed offsets of partition 1, which simulate the other member's progress."""
    is_known = False
    error: ClassVar[RinglogError | None] = None


class Consumer:
    """A fake `Consumer`."""

    _in_flight = InFlightRecords()

    def __init__(self, topics: list[str], *, group_id: str, **_settings: object) -> None:
        assert (topics, group_id) == (["t"], "g")
        self._at = self._polls = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def poll(self, timeout: float, max_records: int) -> list[Record]:
        del timeout
        self._polls += 1
        assert self._polls < 100, "the command did not stop polling"
        found = World.log[self._at : self._at + max_records]
        self._at += len(found)
        return found

    def ack(self, record: Record) -> bool:
        insort(World.acked, record.offset)
        return True

    def extend(self, _record: Record, _time_ms: int) -> bool:
        return True

    def health(self) -> Health:
        return Health("ok", 0, "", "")


class Admin:
    """A fake `Admin`."""

    def __init__(self, *_servers: object, **_settings: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def describe_topic(self, name: str) -> TopicInfo:
        rows = [
            PartitionInfo(number, 1, 1, (1,), 0, end, end, 0) for number, end in enumerate((3, 9))
        ]
        if World.error is not None:
            rows[1] = PartitionInfo(1, -1, 1, (1,), -1, -1, -1, 0, World.error)
        return TopicInfo(name, b"", "online", 1, {}, (), tuple(rows))

    def describe_group(self, group_id: str) -> GroupInfo:
        if not World.is_known and not World.acked:
            raise UnknownGroup(group_id)
        committed = (max(World.acked, default=-1) + 1, World.elsewhere.pop(0))
        rows = tuple(
            GroupProgress("t", number, "m", offset, 0, 9, 0, 0, 0, 0, 0, "", "", "")
            for number, offset in enumerate(committed)
        )
        return GroupInfo(group_id, "stable", {}, (), rows, 1, "ok", "", "")


@pytest.fixture(autouse=True)
def world(monkeypatch: pytest.MonkeyPatch) -> type[World]:
    monkeypatch.setattr(consume_group, "Admin", Admin)
    monkeypatch.setattr(consume_group, "Consumer", Consumer)
    monkeypatch.setattr(leaders, "ELECTION_WAIT_S", 0.0)
    World.log = [
        Record(topic="t", partition=0, offset=n, timestamp=7, key=None, value=b"%d" % n, headers=())
        for n in range(3)
    ]
    World.acked, World.elsewhere, World.is_known, World.error = [], [], False, None
    return World


def test_until_end_waits_for_the_whole_group(
    world: type[World], capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    world.elsewhere = [4, 8, 9]
    assert main(["consume", "t", "--group", "g", "--until-end"]) == Exit.DONE
    assert capsysbinary.readouterr().out == b"0\n1\n2\n"
    assert world.acked == [0, 1, 2]
    assert world.elsewhere == [], "the command exited before the other member finished"


def test_pending_retries_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    row = GroupProgress("t", 0, "m", 1, 0, 4, 2, 1, 0, 0, 0, "", "", "")
    monkeypatch.setattr(consume_group, "_progress", lambda *_: [row])
    assert consume_group._describe_uncommitted(Mock(), "g", "t", {0: 4}).endswith(
        "pending retries: 1"
    )


def test_polls_no_more_than_max_records(
    world: type[World], capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    assert main(["consume", "t", "--group", "g", "--max-records", "2"]) == Exit.DONE
    assert capsysbinary.readouterr().out == b"0\n1\n"
    assert world.acked == [0, 1]


def test_unwritten_records_are_not_acked(
    world: type[World], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Gone(io.BytesIO):
        """A pipe whose reader has exited."""

        def flush(self) -> None:
            raise BrokenPipeError

    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(Gone()))
    with pytest.raises(BrokenPipeError):
        consume_group.read_as_member(
            ["t"],
            "g",
            None,
            lambda _: b"x",
            max_records=2,
            from_beginning=False,
            until_end=False,
            on_lost=raise_lost,
        )
    sys.stdout.buffer.close()  # or Python 3.13 reports the failed flush when it collects the file
    assert world.acked == []


def test_exits_when_the_pipe_is_closed_even_if_idle(
    world: type[World], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_unread() -> None:
        if len(world.acked) == 3:
            raise BrokenPipeError

    monkeypatch.setattr(consume_group, "check_stdout_reader", refuse_unread)
    assert main(["consume", "t", "--group", "g"]) == Exit.DONE
    assert world.acked == [0, 1, 2]


def test_from_beginning_is_rejected_for_a_group_with_offsets(
    world: type[World], capsys: pytest.CaptureFixture[str]
) -> None:
    typed = ["consume", "t", "--group", "g", "--from-beginning", "--max-records", "1"]
    assert main(typed) == Exit.DONE
    world.is_known, world.elsewhere = True, [0]
    assert main(typed) == Exit.USAGE
    assert "ringlog group reset g t --to earliest" in capsys.readouterr().err


def test_unknown_end_offset_fails_before_reading(world: type[World]) -> None:
    world.error = LeaderNotAvailable("no leader for partition t-1")
    assert main(["consume", "t", "--group", "g", "--until-end"]) == Exit.FAILED
    assert world.acked == []


def test_waits_for_a_leader_election(world: type[World], monkeypatch: pytest.MonkeyPatch) -> None:
    world.error, world.elsewhere = LeaderNotAvailable("its leader does not respond"), [9]
    monkeypatch.setattr(leaders, "ELECTION_WAIT_S", 60.0)
    monkeypatch.setattr(time, "sleep", lambda _seconds: setattr(world, "error", None))
    assert main(["consume", "t", "--group", "g", "--until-end"]) == Exit.DONE
    assert world.acked == [0, 1, 2]


def test_partition_cannot_be_combined_with_group() -> None:
    assert main(["consume", "t", "--group", "g", "--partition", "0"]) == Exit.USAGE


class Slow(Consumer):
    """A real group member with 20 polled records from each of two partitions, and a slow pipe."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, on_flush: Callable[[], None]) -> None:
        self.world, self.client = joined(20, 2, ack_timeout_ms=200, max_processing_ms=200)
        self.lines: list[bytes] = []
        self.buffer, self.flush = self, on_flush
        monkeypatch.setattr(consume_group, "Consumer", lambda *_, **__: self)
        monkeypatch.setattr(sys, "stdout", self)

    def write(self, data: bytes) -> None:
        self.lines += bytes(data).split()

    def poll(self, timeout: float, max_records: int) -> list[Record]:
        del timeout
        assert not self.lines, "expected only one poll"
        self.client.core.in_flight.poll_batch = PollBatch(self.world.now_ms)
        return self.client.take(max_records)

    def ack(self, record: Record) -> bool:
        return self.client.core.in_flight.ack(record)

    def extend(self, record: Record, time_ms: int) -> bool:
        return self.client.core.in_flight.extend(record, self.world.now_ms, time_ms)

    def copy(self, count: int) -> None:
        """Write the polled records, four per chunk."""

        def line(record: Record) -> bytes:
            return (b"%d:%d" % (record.partition, record.offset)).ljust(1_000)

        consume_group.read_as_member(
            ["t"],
            "g",
            None,
            line,
            max_records=count,
            from_beginning=False,
            until_end=False,
            on_lost=raise_lost,
        )


def test_slow_reader_fails_no_record_and_written_records_are_acked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stored: list[int] = []

    def on_flush() -> None:
        slow.world.run(600)
        stored.append(sum(one.committed for one in slow.world.coordinator.ledgers.values()))

    slow = Slow(monkeypatch, on_flush)
    slow.copy(40)
    assert stored == list(range(0, 40, 4))
    assert len(set(slow.lines)) == len(slow.lines) == 40
    assert not any(one.reasons for one in slow.world.coordinator.ledgers.values())


def test_records_reassigned_during_a_blocked_write_are_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def on_flush() -> None:
        if slow.world.coordinator.pinned is None:
            kept = 1 - int(slow.lines[0][:1])
            slow.world.coordinator.pinned = {("t", kept): slow.client.member.member_id}
            slow.world.run(6_000)

    slow = Slow(monkeypatch, on_flush)
    with pytest.raises(AssertionError, match="only one poll"):
        slow.copy(40)
    assert len(slow.lines) == 4 + 20
    assert not any(one.reasons for one in slow.world.coordinator.ledgers.values())


def test_until_end_finishes_even_if_no_poll_is_empty(
    world: type[World], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consume_group, "POLL_S", 0)
    monkeypatch.setattr(consume_group, "POLL_RECORDS", 1)
    world.log = [Record("t", 0, offset, 7, None, b"", ()) for offset in range(200)]
    world.elsewhere = [9] * 3
    assert main(["consume", "t", "--group", "g", "--until-end"]) == Exit.DONE
    assert world.acked == [0, 1, 2]
