"""The dead-letter topic of a topic and a group: where it is, how it is read.

Owns how it is found, and how its records become letters. Must not know what is done with them,
nor who waits (`client.network.operations`).

Invariants:
    LB1 A topic is read, changed or emptied here only if its broker says that it holds the dead
        letters of that topic and that group: how it is called does not matter, nor what the
        group's settings are by now, nor whether there still is one.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from ringlog.client.errors import CorruptRecord, OffsetNotAvailable, RinglogError, error_from
from ringlog.client.group_info import DeadLetter
from ringlog.client.network.operations import Ask, Steps
from ringlog.client.network.requests import Answer, AtLeader
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    TopicMetadata,
)
from ringlog.client.record import Record
from ringlog.storage.errors import CodecMissing, CorruptBatch
from ringlog.storage.records.batch import check_batch
from ringlog.storage.records.codec import decode_as
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, Buffer

DEAD_LETTER_OF = "ringlog.dead_letter_of"
"""Setting of a dead-letter topic: whose letters it holds, as `<topic UUID in hex>:<group id>`."""
AUTO = "auto"
DEAD_LETTER_SUFFIX = ".dlq"
REDRIVE_SUFFIX = ".redrive"
"""Behind a group's id: the group whose ledger says which letters were brought back."""

FETCH_BYTES = 1 << 20
FETCH_WAIT_MS = 500
MAX_EMPTY_FETCHES = 20


class LetterBox(NamedTuple):
    """A dead-letter topic."""

    name: str
    topic_uuid: bytes
    partitions: int
    topic: str
    group_id: str

    @property
    def redrive_group(self) -> str:
        """Whose ledger says what was brought back."""
        room = MAX_TOPIC_NAME_LENGTH - len(REDRIVE_SUFFIX)
        if len(self.group_id) <= room:
            return self.group_id + REDRIVE_SUFFIX
        # The digest keeps apart two ids that differ only in what is cut off.
        digest = "-" + hashlib.blake2b(self.group_id.encode(), digest_size=8).hexdigest()
        return self.group_id[: room - len(digest)] + digest + REDRIVE_SUFFIX


class Brought(NamedTuple):
    """Letters of one partition that were brought back: below `committed`, and `settled` ranges."""

    committed: int = 0
    settled: Sequence[int] = ()

    def __contains__(self, offset: object) -> bool:
        """Whether the letter at that offset was."""
        if not isinstance(offset, int):
            return False
        return offset < self.committed or bisect_right(self.settled, offset) % 2 == 1

    def left_of(self, start: int, end: int) -> int:
        """How many letters of [start, end) were not."""
        start = min(end, max(start, self.committed))
        edges = [min(end, max(start, edge)) for edge in self.settled]
        return end - start - sum(edges[1::2]) + sum(edges[::2])


class Piece(NamedTuple):
    """Records [first offset asked, end) of a partition."""

    records: list[Record]
    end: int


Ends = Mapping[int, tuple[int, int]]
"""Log start and end (exclusive), by partition."""
Faults = dict[int, RinglogError]
"""What hinders partitions, by their numbers."""


def box_name(setting: str | int | None, topic: str, group_id: str) -> str:
    """Name of the dead-letter topic, by the group's setting; one that is off may have been on."""
    if isinstance(setting, str) and setting not in {"", AUTO}:
        return setting
    return f"{topic}.{group_id}{DEAD_LETTER_SUFFIX}"


def boxes_of(
    topics: Sequence[TopicMetadata], topic: str, group_id: str, timeout_ms: int
) -> Steps[list[LetterBox]]:
    """Find the dead-letter topics of a topic and a group among all `topics` (LB1).

    There are several where the group's setting was changed between two letters, or the topic was
    made again. Whose letters are of a topic that was deleted, they say themselves.
    """
    found = []
    for row in topics:
        source, _, owner = row.dead_letter_of.partition(":")
        if source and owner == group_id:
            box = yield from box_of(row, topics, timeout_ms)
            if box.topic == topic:
                found.append(box)
    return found


def box_of(
    row: TopicMetadata, topics: Sequence[TopicMetadata], timeout_ms: int
) -> Steps[LetterBox]:
    """Whose letters the dead-letter topic `row` holds; `topic` empty: nobody knows any more."""
    source, _, owner = row.dead_letter_of.partition(":")
    name = next((one.name for one in topics if one.topic_uuid.hex() == source), "")
    box = LetterBox(row.name, row.topic_uuid, len(row.partitions), name, owner)
    return box if name else box._replace(topic=(yield from _source_of(box, timeout_ms)))


def _source_of(box: LetterBox, timeout_ms: int) -> Steps[str]:
    """Where the letters say that they failed; empty: there are none."""
    ends = yield from ends_of(box, timeout_ms)
    for number, (start, end) in enumerate(ends):
        if start < end:
            pieces = yield from read_pieces(box, {number: start}, timeout_ms)
            letters = map(DeadLetter.of, pieces[number].records)
            letter = next(filter(None, letters), None)
            if letter is not None:
                return letter.topic
    return ""


def ends_of(box: LetterBox, timeout_ms: int) -> Steps[list[tuple[int, int]]]:
    """Log start and end (exclusive) of each partition. Raises what a leader answers."""
    ends, faults = yield from ask_ends(box.name, box.topic_uuid, range(box.partitions), timeout_ms)
    if faults:
        raise faults[min(faults)]
    return list(ends.values())


def ask_ends(
    topic: str, topic_uuid: bytes, numbers: Sequence[int], timeout_ms: int
) -> Steps[tuple[Ends, Faults]]:
    """Ask partitions side by side: those that are away take `timeout_ms` together."""
    answers = yield Ask(
        [
            (
                AtLeader(topic, number),
                ListOffsetsRequest(
                    [
                        ListOffsetsPartition(topic, topic_uuid, number, at)
                        for at in (EARLIEST, LATEST)
                    ]
                ),
            )
            for number in numbers
        ],
        timeout_ms,
    )
    ends: dict[int, tuple[int, int]] = {}
    faults: Faults = {}
    for number, answer in zip(numbers, answers, strict=True):
        if answer.error is not None:
            faults[number] = answer.error
            continue
        start, end = answer.expect(ListOffsetsResponse).results
        if info := start.error or end.error:
            faults[number] = error_from(info)
        else:
            ends[number] = start.offset, end.offset
    return ends, faults


def read_pieces(box: LetterBox, places: dict[int, int], timeout_ms: int) -> Steps[dict[int, Piece]]:
    """Records from an offset in each partition named, side by side; at least one of each.

    Raises:
        OffsetNotAvailable: nothing came although it is there.
        CorruptRecord: and what a leader answers.
    """
    pieces: dict[int, Piece] = {}
    for _ in range(MAX_EMPTY_FETCHES):
        missing = {number: at for number, at in places.items() if number not in pieces}
        if not missing:
            return pieces
        answers = yield Ask(
            [
                (AtLeader(box.name, number), _fetch(box, number, offset))
                for number, offset in missing.items()
            ],
            timeout_ms,
        )
        for (number, offset), answer in zip(missing.items(), answers, strict=True):
            piece = _piece(box, number, offset, answer)
            if piece is not None:
                pieces[number] = piece
    if len(pieces) < len(places):
        number = min(places.keys() - pieces.keys())
        raise OffsetNotAvailable(
            f"{box.name}-{number} gives nothing at offset {places[number]}", hint="try again"
        )
    return pieces


def _fetch(box: LetterBox, number: int, offset: int) -> FetchRequest:
    target = FetchPartition(box.name, box.topic_uuid, number, offset, FETCH_BYTES)
    return FetchRequest(FETCH_WAIT_MS, 1, FETCH_BYTES, [target])


def _piece(box: LetterBox, number: int, offset: int, answer: Answer) -> Piece | None:
    result = answer.expect(FetchResponse).results[0]
    if result.error is not None:
        raise error_from(result.error)
    if result.frame < 0:
        return None
    try:
        return _decoded(box, number, offset, answer.frames[result.frame])
    except (CorruptBatch, CodecMissing) as error:
        raise CorruptRecord(
            f"{box.name}-{number} at offset {offset}: {error}", hint=error.hint
        ) from error


def _decoded(box: LetterBox, number: int, offset: int, frame: Buffer) -> Piece | None:
    make = partial(Record, box.name, number)
    records: list[Record] = []
    at, end = 0, offset
    while at < len(frame):
        header = check_batch(frame, at, max_bytes=len(frame))
        records += decode_as(make, frame, at, header, from_offset=offset)
        at += header.size_bytes
        end = max(end, header.next_offset)
    return Piece(records, end) if end > offset else None
