"""Tests for the output, start position and stop conditions of `ringlog consume`."""

import io
import json
import sys
import time
from collections.abc import Iterable
from typing import ClassVar, Self, cast

import pytest

from ringlog.client import Consumer, Record, TopicPartition
from ringlog.client.errors import (
    LeaderNotAvailable,
    OffsetOutOfRange,
    PartitionDamaged,
    RinglogError,
)
from ringlog.client.health import Health
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.records import consume, leaders


class Output(io.TextIOWrapper):
    """A fake standard output that can pretend to be a terminal."""

    def __init__(self, *, terminal: bool) -> None:
        self.raw_bytes = io.BytesIO()
        self.terminal = terminal
        super().__init__(self.raw_bytes, encoding="utf-8")

    def isatty(self) -> bool:
        return self.terminal


def record(
    offset: int, value: bytes | None, partition: int = 0, key: bytes | None = None
) -> Record:
    return Record(
        topic="t", partition=partition, offset=offset, timestamp=7, key=key, value=value, headers=()
    )


class FakeConsumer:
    """A fake `Consumer` with in-memory partitions."""

    made: ClassVar[list[FakeConsumer]] = []
    partitions: ClassVar[dict[int, list[Record]]] = {}
    late: ClassVar[list[Record]] = []
    """Records that are appended after the end offsets have been requested."""
    leaderless: ClassVar[set[int]] = set()
    """Partitions without a leader."""
    error: ClassVar[RinglogError | None] = None
    """The error raised by the first empty poll."""

    def __init__(self, **settings: object) -> None:
        self.settings = settings
        self.at: dict[TopicPartition, int] = {}
        self.paused: set[TopicPartition] = set()
        self.polls = 0
        self._poller = self.deserializing = self._client = self.network = self.metadata = self
        FakeConsumer.made.append(self)

    def filter_by(self, _wanted: object) -> None:
        pass

    def gaps(self, _topic: str, _partition: int) -> tuple[()]:
        return ()

    def peek_for(self, _group_id: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def subscribe(self, topics: list[str]) -> None:
        self.assign(TopicPartition(topics[0], number) for number in self.partitions)

    def assign(self, partitions: Iterable[TopicPartition]) -> None:
        latest = self.settings["auto_offset_reset"] == "latest"
        self.at = {one: len(self.partitions[one.partition]) if latest else 0 for one in partitions}

    @property
    def assignment(self) -> set[TopicPartition]:
        return set(self.at)

    def seek(self, topic: str, partition: int, offset: int) -> None:
        self.at[TopicPartition(topic, partition)] = offset

    @property
    def _lookups(self):
        return self

    def extend_ends(self, ends):
        return ends

    def _run(self, result):
        return result

    def position(self, topic: str, partition: int) -> int:
        return self.at[TopicPartition(topic, partition)]

    def pause(self, *partitions: TopicPartition) -> None:
        self.paused.update(partitions)

    def poll(self, timeout: float, max_records: int) -> list[Record]:
        assert max_records >= 1
        self.polls += 1
        assert self.polls < 100, "the command did not stop polling"
        found: list[Record] = []
        for one, begin in self.at.items():
            if one not in self.paused:
                some = self.partitions[one.partition][begin : begin + max_records - len(found)]
                self.at[one] += len(some)
                found += some
        if not found:
            raise self.error if self.error is not None else KeyboardInterrupt
        return found


class FakeAdmin:
    """A fake `Admin` that reports the end offsets of the fake consumer's partitions."""

    def __init__(self, *_servers: object, **_settings: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def describe_topic(self, name: str) -> TopicInfo:
        rows = [_row(number, len(rows)) for number, rows in FakeConsumer.partitions.items()]
        for late in FakeConsumer.late:
            FakeConsumer.partitions[late.partition].append(late)
        return TopicInfo(name, b"", "online", 1, {}, (), tuple(rows))


def _row(number: int, end: int) -> PartitionInfo:
    if number in FakeConsumer.leaderless:
        error = LeaderNotAvailable(f"no leader for partition t-{number}")
        return PartitionInfo(number, -1, 1, (3,), -1, -1, -1, 0, error)
    return PartitionInfo(number, 1, 1, (1,), 0, end, end, 0)


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> type[FakeConsumer]:
    monkeypatch.setattr(consume, "Consumer", FakeConsumer)
    monkeypatch.setattr(consume, "Admin", FakeAdmin)
    monkeypatch.setattr(leaders, "ELECTION_WAIT_S", 0.0)
    FakeConsumer.made, FakeConsumer.late, FakeConsumer.error, FakeConsumer.leaderless = (
        [],
        [],
        None,
        set(),
    )
    FakeConsumer.partitions = {
        0: [record(i, b"a%d" % i) for i in range(5)],
        1: [],
        2: [record(i, b"c%d" % i, 2) for i in range(3)],
    }
    return FakeConsumer


class Captured:
    """Gives access to the bytes written to standard output so far."""

    def __init__(self, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
        self._capsys = capsysbinary
        self._read = b""

    @property
    def written(self) -> bytes:
        self._read += self._capsys.readouterr().out
        return self._read


@pytest.fixture
def output(capsysbinary: pytest.CaptureFixture[bytes]) -> Captured:
    return Captured(capsysbinary)


ALL = ("consume", "t", "--from-beginning", "--until-end")


def test_waits_for_a_leader_election(
    log: type[FakeConsumer], output: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    log.leaderless = {0, 2}
    monkeypatch.setattr(leaders, "ELECTION_WAIT_S", 60.0)
    monkeypatch.setattr(time, "sleep", lambda _seconds: log.leaderless.pop())
    assert main(ALL) == Exit.DONE
    assert len(output.written.splitlines()) == 8
    assert log.leaderless == set()


@pytest.mark.parametrize("typed", [ALL, ALL[:-1]])
def test_output_is_flushed_before_each_poll(
    log: type[FakeConsumer], monkeypatch: pytest.MonkeyPatch, typed: tuple[str, ...]
) -> None:
    left, poll = io.BytesIO(), log.poll
    lines_at_polls = []

    def counting(self: FakeConsumer, timeout: float, _most: int) -> list[Record]:
        lines_at_polls.append(left.getvalue().count(b"\n"))
        return poll(self, timeout, 1)

    monkeypatch.setattr(log, "poll", counting)
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BufferedWriter(left)))
    assert main([*typed, "--max-records", "3"]) == Exit.DONE
    assert lines_at_polls == [0, 1, 2]


def test_until_end_uses_the_end_offsets_from_the_start(
    log: type[FakeConsumer], output: Captured
) -> None:
    log.late = [record(5, b"late"), record(0, b"late", 1), record(3, b"late", 2)]
    assert main(ALL) == Exit.DONE
    assert output.written == b"a0\na1\na2\na3\na4\nc0\nc1\nc2\n"


def test_leaderless_partition_is_reported_after_the_others_are_read(
    log: type[FakeConsumer], output: Captured
) -> None:
    log.leaderless = {0}
    assert main(ALL) == Exit.FAILED
    assert output.written == b"c0\nc1\nc2\n"


def test_finished_partition_is_paused(
    log: type[FakeConsumer], output: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consume, "POLL_RECORDS", 1)
    log.late = [record(5 + i, b"late") for i in range(50)]
    assert main(ALL) == Exit.DONE
    assert output.written.count(b"\n") == 8
    assert log.made[0].polls == 8
    assert len(log.made[0].paused) == 3


def test_exits_immediately_with_nothing_to_read(log: type[FakeConsumer], output: Captured) -> None:
    log.partitions = {0: [], 1: []}
    assert main(ALL) == Exit.DONE
    assert main(("consume", "t", "--until-end")) == Exit.DONE
    assert output.written == b""
    assert [made.polls for made in log.made] == [0, 0]


@pytest.mark.parametrize(("most", "count"), [(1, 1), (5, 5), (8, 8), (100, 8)])
def test_max_records_with_until_end(
    log: type[FakeConsumer], output: Captured, most: int, count: int
) -> None:
    assert main((*ALL, "--max-records", str(most))) == Exit.DONE
    assert output.written.count(b"\n") == count


def test_max_records_and_ctrl_c_without_until_end(
    log: type[FakeConsumer], output: Captured
) -> None:
    assert main(("consume", "t", "--from-beginning", "--max-records", "7")) == Exit.DONE
    assert output.written.count(b"\n") == 7
    assert main(("consume", "t", "--from-beginning")) == Exit.INTERRUPTED
    assert output.written.count(b"\n") == 7 + 8


def test_exits_when_the_pipe_is_closed(
    log: type[FakeConsumer], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_unread() -> None:
        if log.made[-1].polls == 1:
            raise BrokenPipeError

    monkeypatch.setattr(consume, "check_stdout_reader", refuse_unread)
    assert main(("consume", "t", "--from-beginning")) == Exit.DONE


def test_starts_at_the_end_by_default(log: type[FakeConsumer], output: Captured) -> None:
    assert main(("consume", "t")) == Exit.INTERRUPTED
    assert main(("consume", "t", "--partition", "2", "--offset", "1", "--until-end")) == Exit.DONE
    assert main((*ALL, "--partition", "0")) == Exit.DONE
    assert output.written == b"c1\nc2\na0\na1\na2\na3\na4\n"


def test_records_read_before_an_error_are_written(
    log: type[FakeConsumer], output: Captured
) -> None:
    log.error = PartitionDamaged("t-0 is damaged", hint="verify it")
    assert main(("consume", "t", "--from-beginning")) == Exit.DAMAGED
    assert output.written.count(b"\n") == 8


def test_key_and_delimiter_options(log: type[FakeConsumer], output: Captured) -> None:
    log.partitions = {0: [record(0, b"v\n", key=b"k"), record(1, None), record(2, b"", key=b"")]}
    assert main((*ALL, "--delimiter", r"\0", "--print-key", "--key-separator", "=")) == Exit.DONE
    assert output.written == b"k=v\n\0=\0=\0"


def test_bytes_are_escaped_only_on_a_terminal(
    log: type[FakeConsumer], monkeypatch: pytest.MonkeyPatch
) -> None:
    log.partitions = {0: [record(0, b"\x1b[2J\xff\n", key=b"\x07")]}
    for terminal, expected in (
        (False, b"\x07:\x1b[2J\xff\n\n"),
        (True, rb"\x07:\x1b[2J\xff\n" + b"\n"),
    ):
        stream = Output(terminal=terminal)
        monkeypatch.setattr(sys, "stdout", stream)
        assert main((*ALL, "--print-key")) == Exit.DONE
        assert stream.raw_bytes.getvalue() == expected


def test_json_prints_one_object_per_line(log: type[FakeConsumer], output: Captured) -> None:
    log.partitions = {0: [record(0, b"\xff", key=b"k"), record(1, b"a\nb")]}
    assert main((*ALL, "--format", "json")) == Exit.DONE
    first, second = map(json.loads, output.written.splitlines())
    assert first == {"topic": "t", "partition": 0, "offset": 0, "timestamp": 7, "key": "k",
                     "value_base64": "/w==", "headers": []}  # fmt: skip
    assert (second["key"], second["value"]) == (None, "a\nb")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--offset", "5"), "--offset requires --partition"),
        (
            ("--offset", "5", "--partition", "0", "--from-beginning"),
            "cannot be combined with --from-beginning",
        ),
        (("--offset", "-1", "--partition", "0"), "Invalid value for '--offset'"),
        (("--partition", "-1"), "Invalid value for '--partition'"),
        (("--max-records", "0"), "Invalid value for '--max-records'"),
        (("--format", "xml"), "Invalid value for '--format'"),
        (("--since", "-1h", "--last", "3"), "--since cannot be combined with --last"),
        (("--since", "now", "--until", "-1h"), "--since is later than --until"),
        (("--since", "yesterday"), "'--since': 'yesterday' is not a time"),
        (("--last", "1", "--group", "g"), "--last cannot be combined with --group"),
        (("u", "--partition", "0"), "--partition requires a single topic"),
        (("--template", "{vaule}"), "unknown field {vaule}"),
        (("--template", "{value"), "--template: "),
        (("--template", "%k %s"), "has no field"),
        (("--template", "{key}", "--format", "json"), "cannot be combined with --format"),
        (("--delimiter", ""), "--delimiter is empty"),
        (("--print-key", "--key-separator", r"\q"), "--key-separator: "),
    ],
)
def test_invalid_arguments_are_usage_errors(
    log: type[FakeConsumer], options: tuple[str, ...], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(("consume", "t", *options)) == Exit.USAGE
    assert text in capsys.readouterr().err
    assert log.made == []


class HealthOnlyConsumer:
    """A fake consumer that only reports its health."""

    def __init__(self, state: str) -> None:
        self.state = state

    def health(self) -> Health:
        return Health(self.state, 0, "t-0: no leader", "start a broker")


def test_stall_reason_comes_from_consumer_health_and_idling_is_not_a_stall() -> None:
    steps = consume._CountingFormatter(lambda found: found.value or b"")
    assert steps.write(record(0, b"a")) == b"a"
    assert consume._progress_token(cast("Consumer", HealthOnlyConsumer("waiting")), steps) == 1
    assert consume._progress_token(cast("Consumer", HealthOnlyConsumer("stuck")), steps) == 1
    assert consume._progress_token(cast("Consumer", HealthOnlyConsumer("ok")), steps) is None
    assert (
        consume._stall_reason(cast("Consumer", HealthOnlyConsumer("waiting")))
        == "t-0: no leader; start a broker"
    )


def test_offset_out_of_range_gets_a_command_line_hint(
    log: type[FakeConsumer], capsys: pytest.CaptureFixture[str]
) -> None:
    log.error = OffsetOutOfRange("offset 9 of t-1 is outside [0, 0]", hint="seek")
    code = main(["consume", "t", "--partition", "1", "--offset", "0"])
    assert code != Exit.DONE
    assert "t-1 is outside [0, 0]; give an --offset in that range" in capsys.readouterr().err


def test_offset_out_of_range_from_position_gets_the_same_hint(
    log: type[FakeConsumer], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def position(*_: object) -> int:
        raise OffsetOutOfRange("outside", hint="seek")

    monkeypatch.setattr(log, "position", position)
    assert main(["consume", "t", "--partition", "1", "--offset", "9", "--until-end"]) != Exit.DONE
    assert "outside; give an --offset in that range" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "terminals", "has_hint"),
    [
        ([], {"stdout", "stderr"}, True),
        ([], {"stdout"}, False),
        ([], {"stderr"}, False),
        (["--from-beginning"], {"stdout", "stderr"}, False),
    ],
)
@pytest.mark.usefixtures("log")
def test_only_a_terminal_is_told_that_older_records_are_left_out(
    monkeypatch, options, terminals, has_hint
):
    for name in ("stdout", "stderr"):
        monkeypatch.setattr(sys, name, Output(terminal=name in terminals))
    assert main(["consume", "t", *options]) == Exit.INTERRUPTED
    hint = b"waiting for new records; use --from-beginning for older records\n"
    assert sys.stderr.raw_bytes.getvalue().strip() == (hint.strip() if has_hint else b"")
