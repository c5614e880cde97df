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
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from ringlog.client.errors import InvalidArgument
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import UNKNOWN, Final, History, Write
from ringlog.tools.history.journal import FOR_EVER, STRANGER, VERSION, Sent

SHOWN = 20
"""Maximum number of anomaly descriptions to keep. Further anomalies are only counted."""

Json = str | int


class Verdict(msgspec.Struct):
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


def judge_file(path: Path, on_line: Callable[[int], object] = lambda _: None) -> Verdict:
    """Check a history file. `on_line` is called with the size in bytes of each line read.

    Raises:
        InvalidArgument: The file is not a history, has an unsupported version, or has an invalid
            line. The message names the line.
        OSError: The file cannot be read.
    """
    judge = _Judge()
    with path.open("rb") as lines:
        header = next(lines, b"")
        on_line(len(header))
        judge.begin(_header(path, header))
        for number, line in enumerate(lines, start=2):
            on_line(len(line))
            if not line.endswith(b"\n"):
                break  # incomplete last line of a killed run
            try:
                at_ms, kind, *what = json.loads(line)
                judge.take(int(at_ms), kind, what)
            except (ValueError, TypeError, KeyError, AssertionError) as error:
                raise InvalidArgument(
                    f"{path}:{number} is not a valid history event: {error}",
                    hint="use a file written by `ringlog soak --history FILE`",
                ) from error
    return judge.end()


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


class _Judge:
    """Feeds history events to a `History`, and starts a new one after each `judge` event."""

    def __init__(self) -> None:
        self._verdict = Verdict(anomalies={}, examples=[])
        self._kinds: Counter[str] = Counter()
        self._has_group = False
        self._keeps_ms = FOR_EVER
        self._log_starts: dict[TopicPartition, int] = {}
        self._start()

    def begin(self, header: dict[str, Json]) -> None:
        self._verdict.topic = str(header["topic"])
        self._has_group = bool(header.get("group"))
        self._keeps_ms = int(header.get("keeps_ms", FOR_EVER))
        self._start()

    def _start(self) -> None:
        self._history = History()
        if self._has_group:
            self._history.join()
        for place, log_start in self._log_starts.items():
            self._history.may_delete(place, log_start)  # an earlier phase checked this start
        self._there: dict[TopicPartition, dict[int, bytes]] = {}
        self._final: dict[TopicPartition, Final] = {}
        self._open_part = 0

    def end(self) -> Verdict:
        """Return the result, including anomalies seen after the last `judge` event."""
        self._keep(self._history.anomalies)
        verdict = self._verdict
        verdict.not_judged = self._open_part
        verdict.judged = verdict.sent - verdict.not_judged - verdict.deleted
        verdict.unknown = verdict.sent - verdict.acknowledged - verdict.failed
        verdict.anomalies = dict(self._kinds)
        return verdict

    def take(self, at_ms: int, kind: str, what: list[Json]) -> None:
        """Process one event, written `at_ms` after the start of the run."""
        match kind, what:
            case "send" | "stored" | "failed" | "unknown", _:
                self._write(kind, what)
            case "read" | "given", [str(who), *rest]:
                self._read(kind, who, rest)
            case "there", _:
                self._find(what)
            case "gone" | "back", [str(who), int(partition), int(begin), int(end)]:
                tell_end = self._history.deleted if kind == "gone" else self._history.sent_back
                tell_end(who, self._place(partition), begin, end)
            case "start", [int(partition), int(log_start)]:
                self._look_at_start(self._place(partition), log_start, at_ms)
            case "rest", [int(partition), int(begin), int(end)]:
                place = self._place(partition)
                self._final[place] = Final(begin, end, self._there.get(place, {}))
            case "judge", []:
                self._keep(self._history.judge(self._final))
                self._verdict.deleted += self._history.excused
                late = self._still_unknown()
                self._start()
                self._history.writes.update(late)
            case "note", _:
                pass
            case _:
                raise ValueError(f"unknown event {kind!r} with {what}")

    def _look_at_start(self, place: TopicPartition, log_start: int, at_ms: int) -> None:
        """Check a log start offset. Any value is valid at first, or once `keeps_ms` has passed."""
        if place not in self._log_starts or 0 <= self._keeps_ms <= at_ms:
            self._history.may_delete(place, log_start)
        self._history.told_start(place, log_start)
        self._log_starts[place] = log_start

    def _still_unknown(self) -> dict[bytes, Write]:
        """Return the writes with unknown outcomes that may still appear in a later phase."""
        found = {value for records in self._there.values() for value in records.values()}
        return {
            value: write
            for value, write in self._history.writes.items()
            if write.state == UNKNOWN and value not in found
        }

    def _write(self, kind: str, what: list[Json]) -> None:
        producer, partition, number, count = str(what[0]), *map(int, what[1:4])
        place, history = self._place(partition), self._history
        for each in range(number, number + count):
            value = _name(Sent(producer, partition, each))
            if kind == "send":
                history.invoke(value, producer, each, place)
            elif kind == "stored":
                offset = int(what[4])
                history.stored(value, offset if offset < 0 else offset + each - number)
            else:
                history.failed(value, is_known=kind == "failed")
        verdict = self._verdict
        if kind == "send":
            verdict.sent += count
            self._open_part += count
        elif kind == "stored":
            verdict.acknowledged += count
        elif kind == "failed":
            verdict.failed += count

    def _read(self, kind: str, who: str, what: list[Json]) -> None:
        tell = self._history.read if kind == "read" else self._history.given
        for place, offset, value in self._records(what):
            self._verdict.read += 1
            tell(who, place, offset, value)

    def _find(self, what: list[Json]) -> None:
        for place, offset, value in self._records(what):
            self._verdict.found += 1
            found = self._there.setdefault(place, {})
            if offset in found:
                self._history.anomalies.append(f"backwards: {place}@{offset} came twice")
            found[offset] = value

    def _records(self, what: list[Json]) -> Iterator[tuple[TopicPartition, int, bytes]]:
        partition, offset, producer, number, count = what
        place = self._place(int(partition))
        for step in range(int(count)):
            each = int(number) if number == STRANGER else int(number) + step
            yield place, int(offset) + step, _name(Sent(str(producer), int(partition), each))

    def _place(self, partition: int) -> TopicPartition:
        return TopicPartition(self._verdict.topic, partition)

    def _keep(self, anomalies: list[str]) -> None:
        self._kinds.update(anomaly.partition(":")[0] for anomaly in anomalies)
        examples = self._verdict.examples
        examples.extend(anomalies[: SHOWN - len(examples)])


def _name(record: Sent) -> bytes:
    """Return the name that identifies a record in the checker and in anomaly descriptions."""
    if record.number == STRANGER:
        return f"a stranger, {record.producer!r}".encode()
    return f"{record.producer}/{record.partition}/{record.number}".encode()
