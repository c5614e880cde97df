"""Run the checker on a history file and summarize the result.

- A write with an unknown outcome may be present or absent. It may also appear in a later phase,
  since it could still have been in flight at the `judge` event that ended its own.
- Memory use is bounded by the records of one phase, plus the writes with unknown outcomes.
- Records sent after the last `judge` event were never read back, and count as `not_judged`.
- The log start offset must not advance unless deletion is allowed. If it is allowed, missing
  records below the log start count as `deleted` and are not checked.
"""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from ringlog.client.errors import InvalidArgument
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import UNKNOWN, Final, History, Write
from ringlog.tools.history.journal import FOREIGN, FOREVER, VERSION, RecordId

MAX_EXAMPLES = 20
"""Maximum number of anomaly descriptions to keep. Further anomalies are only counted."""

Json = str | int


class CheckResult(msgspec.Struct):
    """The record counts and anomalies from checking a history."""

    topic: str = ""
    sent: int = 0
    acknowledged: int = 0
    failed: int = 0
    """Records that were definitely not stored."""
    unknown: int = 0
    """Records without a definite outcome. Each may or may not be stored."""
    judged: int = 0
    """Sent records that were checked against the topic's contents."""
    not_judged: int = 0
    """Sent records that were never read back, because the run ended first."""
    deleted: int = 0
    """Acknowledged records that were not checked, because they were validly deleted."""
    read: int = 0
    """Records received by readers and group members."""
    found: int = 0
    """Records found by the read-backs."""
    anomalies: dict[str, int] = {}
    """Number of anomalies of each kind."""
    examples: list[str] = []


def check_file(path: Path) -> CheckResult:
    """Check a history file.

    Raises:
        InvalidArgument: The file is not a history, has an unsupported version, or has an invalid
            line. The message names the line.
        OSError: The file cannot be read.
    """
    checker = _FileChecker()
    with path.open("rb") as lines:
        header = next(lines, b"")
        checker.begin(_header(path, header))
        for number, line in enumerate(lines, start=2):
            if not line.endswith(b"\n"):
                break  # incomplete last line of a killed run
            try:
                at_ms, kind, *what = json.loads(line)
                checker.process(int(at_ms), kind, what)
            except (ValueError, TypeError, KeyError, AssertionError) as error:
                raise InvalidArgument(
                    f"{path}:{number} is not a valid history event: {error}",
                    hint="use a file written by `ringlog soak --history FILE`",
                ) from error
    return checker.end()


def _header(path: Path, line: bytes) -> dict[str, Json]:
    header: dict[str, Json] = {}
    with suppress(ValueError):
        header = dict(json.loads(line))
    version = header.get("history")
    if version != VERSION:
        found = "not a history file" if version is None else f"a history of version {version}"
        raise InvalidArgument(
            f"{path} is {found}; only version {VERSION} histories are supported",
            hint="use a file written by `ringlog soak --history FILE`",
        )
    return header


class _FileChecker:
    """Feeds history events to a `History`, and starts a new one after each `judge` event."""

    def __init__(self) -> None:
        self._result = CheckResult(anomalies={}, examples=[])
        self._kinds: Counter[str] = Counter()
        self._has_group = False
        self._keeps_ms = FOREVER
        self._log_starts: dict[TopicPartition, int] = {}
        self._start()

    def begin(self, header: dict[str, Json]) -> None:
        self._result.topic = str(header["topic"])
        self._has_group = bool(header.get("group"))
        self._keeps_ms = int(header.get("keeps_ms", FOREVER))
        self._start()

    def _start(self) -> None:
        self._history = History()
        if self._has_group:
            self._history.expect_group()
        for topic_partition, log_start in self._log_starts.items():
            self._history.may_delete(
                topic_partition, log_start
            )  # an earlier phase checked this start
        self._read_back: dict[TopicPartition, dict[int, bytes]] = {}
        self._final: dict[TopicPartition, Final] = {}
        self._unchecked_records = 0

    def end(self) -> CheckResult:
        """Return the result, including anomalies seen after the last `judge` event."""
        self._keep(self._history.anomalies)
        result = self._result
        result.not_judged = self._unchecked_records
        result.judged = result.sent - result.not_judged - result.deleted
        result.unknown = result.sent - result.acknowledged - result.failed
        result.anomalies = dict(self._kinds)
        return result

    def process(self, at_ms: int, kind: str, what: list[Json]) -> None:
        """Process one event, written `at_ms` after the start of the run."""
        match kind, what:
            case "send" | "stored" | "failed" | "unknown", _:
                self._write(kind, what)
            case "read" | "given", [str(client), *rest]:
                self._read(kind, client, rest)
            case "there", _:
                self._find(what)
            case "gone" | "back", [str(client), int(partition), int(begin), int(end)]:
                record_event = (
                    self._history.deleted if kind == "gone" else self._history.log_ended_before
                )
                record_event(client, self._topic_partition(partition), begin, end)
            case "start", [int(partition), int(log_start)]:
                self._check_log_start(self._topic_partition(partition), log_start, at_ms)
            case "rest", [int(partition), int(begin), int(end)]:
                topic_partition = self._topic_partition(partition)
                self._final[topic_partition] = Final(
                    begin, end, self._read_back.get(topic_partition, {})
                )
            case "judge", []:
                self._keep(self._history.check(self._final))
                self._result.deleted += self._history.excused
                late = self._still_unknown()
                self._start()
                self._history.writes.update(late)
            case "note", _:
                pass
            case _:
                raise ValueError(f"unknown event {kind!r} with {what}")

    def _check_log_start(self, topic_partition: TopicPartition, log_start: int, at_ms: int) -> None:
        """Check a log start offset. Any value is valid at first, or once `keeps_ms` has passed."""
        if topic_partition not in self._log_starts or 0 <= self._keeps_ms <= at_ms:
            self._history.may_delete(topic_partition, log_start)
        self._history.observed_start(topic_partition, log_start)
        self._log_starts[topic_partition] = log_start

    def _still_unknown(self) -> dict[bytes, Write]:
        """Return the writes with unknown outcomes that may still appear in a later phase."""
        found = {value for records in self._read_back.values() for value in records.values()}
        return {
            value: write
            for value, write in self._history.writes.items()
            if write.state == UNKNOWN and value not in found
        }

    def _write(self, kind: str, what: list[Json]) -> None:
        producer, partition, number, count = str(what[0]), *map(int, what[1:4])
        topic_partition, history = self._topic_partition(partition), self._history
        for each in range(number, number + count):
            value = _name(RecordId(producer, partition, each))
            if kind == "send":
                history.invoke(value, producer, each, topic_partition)
            elif kind == "stored":
                offset = int(what[4])
                history.stored(value, offset if offset < 0 else offset + each - number)
            else:
                history.failed(value, is_known=kind == "failed")
        result = self._result
        if kind == "send":
            result.sent += count
            self._unchecked_records += count
        elif kind == "stored":
            result.acknowledged += count
        elif kind == "failed":
            result.failed += count

    def _read(self, kind: str, client: str, what: list[Json]) -> None:
        record_read = self._history.read if kind == "read" else self._history.delivered
        for topic_partition, offset, value in self._records(what):
            self._result.read += 1
            record_read(client, topic_partition, offset, value)

    def _find(self, what: list[Json]) -> None:
        for topic_partition, offset, value in self._records(what):
            self._result.found += 1
            found = self._read_back.setdefault(topic_partition, {})
            if offset in found:
                self._history.anomalies.append(f"backwards: {topic_partition}@{offset} came twice")
            found[offset] = value

    def _records(self, what: list[Json]) -> Iterator[tuple[TopicPartition, int, bytes]]:
        partition, offset, producer, number, count = what
        topic_partition = self._topic_partition(int(partition))
        for step in range(int(count)):
            each = int(number) if number == FOREIGN else int(number) + step
            yield (
                topic_partition,
                int(offset) + step,
                _name(RecordId(str(producer), int(partition), each)),
            )

    def _topic_partition(self, partition: int) -> TopicPartition:
        return TopicPartition(self._result.topic, partition)

    def _keep(self, anomalies: list[str]) -> None:
        self._kinds.update(anomaly.partition(":")[0] for anomaly in anomalies)
        examples = self._result.examples
        examples.extend(anomalies[: MAX_EXAMPLES - len(examples)])


def _name(record: RecordId) -> bytes:
    """Return the name that identifies a record in the checker and in anomaly descriptions."""
    if record.number == FOREIGN:
        return f"a stranger, {record.producer!r}".encode()
    return f"{record.producer}/{record.partition}/{record.number}".encode()
