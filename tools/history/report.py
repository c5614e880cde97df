"""The verdict on a history file.

Owns the way from lines to the checker, and the counts. Must not know brokers, nor how the file
came to be.

Invariants:
    VE1 An outcome that is not known is held against nobody.
    VE2 What is held in memory is bounded by the records between two `judge` lines, and those whose
        outcome is not known: one that was on its way may be stored behind the line.
    VE3 What follows the last `judge` line was never read back: it is counted as not judged.
    VE4 A log begins where it began when the run did, unless records may be deleted: then those that
        are gone are counted as deleted, and not judged.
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
"""Anomalies that are kept in words; the others are counted."""

Json = str | int


class Verdict(msgspec.Struct):
    """What was judged, and what cannot be true."""

    topic: str = ""
    sent: int = 0
    acknowledged: int = 0
    failed: int = 0
    """Definitely not stored."""
    unknown: int = 0
    """No answer came: each may be stored or not."""
    judged: int = 0
    """Sent, and compared with what is there."""
    not_judged: int = 0
    """Sent, and never read back: the run ended before."""
    deleted: int = 0
    """Acknowledged, and not judged: below a log start that retention, or somebody, may move."""
    read: int = 0
    """Records that readers and members of the group were given."""
    found: int = 0
    """Records that the last reading found."""
    anomalies: dict[str, int] = {}
    """How many of each kind."""
    examples: list[str] = []


def judge_file(path: Path, on_line: Callable[[int], object] = lambda _: None) -> Verdict:
    """Read a history and judge it. `on_line` is told the bytes of each line.

    Raises:
        InvalidArgument: it is no history, or one of a newer version; the text names the line.
        OSError: it cannot be read.
    """
    judge = _Judge()
    with path.open("rb") as lines:
        header = next(lines, b"")
        on_line(len(header))
        judge.begin(_header(path, header))
        for number, line in enumerate(lines, start=2):
            on_line(len(line))
            if not line.endswith(b"\n"):
                break  # the run was killed while it wrote
            try:
                at_ms, kind, *what = json.loads(line)
                judge.take(int(at_ms), kind, what)
            except (ValueError, TypeError, KeyError, AssertionError) as error:
                raise InvalidArgument(
                    f"{path}:{number} is no line of a history: {error}",
                    hint="`ringlog soak --history FILE` writes such files",
                ) from error
    return judge.end()


def _header(path: Path, line: bytes) -> dict[str, Json]:
    header: dict[str, Json] = {}
    with suppress(ValueError):
        header = dict(json.loads(line))
    version = header.get("history")
    if version != VERSION:
        found = "no history" if version is None else f"a history of version {version}"
        raise InvalidArgument(
            f"{path} is {found}; version {VERSION} is known",
            hint="`ringlog soak --history FILE` writes such files",
        )
    return header


class _Judge:
    """Feeds one checker for each part of the history that ends with `judge`."""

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
            self._history.may_delete(place, log_start)  # it was told then if it should not
        self._there: dict[TopicPartition, dict[int, bytes]] = {}
        self._final: dict[TopicPartition, Final] = {}
        self._open_part = 0

    def end(self) -> Verdict:
        """The verdict, with what was seen behind the last `judge`."""
        self._keep(self._history.anomalies)
        verdict = self._verdict
        verdict.not_judged = self._open_part
        verdict.judged = verdict.sent - verdict.not_judged - verdict.deleted
        verdict.unknown = verdict.sent - verdict.acknowledged - verdict.failed
        verdict.anomalies = dict(self._kinds)
        return verdict

    def take(self, at_ms: int, kind: str, what: list[Json]) -> None:
        """One line, written so long after the run began."""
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
        """VE4."""
        if place not in self._log_starts or 0 <= self._keeps_ms <= at_ms:
            self._history.may_delete(place, log_start)
        self._history.told_start(place, log_start)
        self._log_starts[place] = log_start

    def _still_unknown(self) -> dict[bytes, Write]:
        """Writes that may be stored from here on (VE2)."""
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
    """How the checker, and a person who reads its words, knows a record."""
    if record.number == STRANGER:
        return f"a stranger, {record.producer!r}".encode()
    return f"{record.producer}/{record.partition}/{record.number}".encode()
