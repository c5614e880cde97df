"""Find the pending dead letters that stand for the same record.

A rewound group fails on a record again, and on the copies of earlier redrives. Each failure makes a
dead letter. A redrive sends one of them, and acks all of them in one request, so that an
interruption cannot leave one to be sent later. If some of them were corrected, the value is that of
the latest correction.

A rewind also turns a corrected copy into a dead letter, without a failure. If the original then
succeeds, that dead letter is *spare*: sending it would count the record twice.
"""

import hashlib

import msgspec
from msgspec import structs

from ringlog.client.group.dead_letters import KEPT_CORRECTION
from ringlog.client.group_info import DeadLetter
from ringlog.client.record import Record, first_appearance
from ringlog.storage.records.one_group import CORRECTS


def original_value_hash(letter: DeadLetter) -> bytes:
    """Return a hash of the value that the record had before any correction."""
    if inherited := dict(letter.headers).get(CORRECTS):
        return inherited
    return hashlib.blake2b(letter.record.value or b"", digest_size=16).hexdigest().encode()


def failed_record(letter: DeadLetter) -> Record:
    """Return the record as the group received it."""
    return Record(
        topic=letter.topic,
        partition=letter.partition,
        offset=letter.offset,
        timestamp=letter.timestamp_ms,
        key=letter.record.key,
        value=letter.record.value,
        headers=letter.headers,
    )


def record_identity(letter: DeadLetter) -> bytes:
    """Return a hash that is the same for all dead letters of one record of a partition."""
    record = failed_record(letter)
    # The content counts too: a topic that was recreated and loaded again can have another record
    # with the same offset and timestamp.
    identity = [first_appearance(record), record.key, original_value_hash(letter)]
    return hashlib.blake2b(msgspec.json.encode(identity), digest_size=16).digest()


class RepeatedLetters:
    """The pending dead letters of one partition, by their offsets in the dead-letter topic."""

    def __init__(self) -> None:
        self._first: dict[bytes, int] = {}
        self._repeats: dict[int, list[int]] = {}
        self._corrections: dict[int, DeadLetter] = {}
        """The latest corrected copy of a record, by the offset of its first dead letter."""
        self._kept: set[int] = set()
        """The corrections that a rewind has made dead letters."""

    def add(self, letter: DeadLetter) -> None:
        """Note a pending dead letter. Call this in offset order."""
        offset = letter.record.offset
        first = self._first.setdefault(record_identity(letter), offset)
        if first != offset:
            self._repeats[offset] = self._repeats.setdefault(first, [first])
            self._repeats[offset].append(offset)
        is_correction = CORRECTS in dict(letter.headers)
        if is_correction and letter.offset >= self._corrections.get(first, letter).offset:
            self._corrections[first] = letter
        if is_correction and letter.reason == KEPT_CORRECTION:
            self._kept.add(offset)

    def is_spare(self, letter: DeadLetter) -> bool:
        """Return True if a rewind has kept this correction, but its record has not failed."""
        return self._kept.issuperset(self.offsets_of(letter))

    def corrected(self, letter: DeadLetter) -> DeadLetter:
        """Return the record's latest correction in the place of this dead letter, if it has one."""
        if (latest := self._corrections.get(self.offsets_of(letter)[0])) is None:
            return letter
        record = structs.replace(latest.record, offset=letter.record.offset)
        return structs.replace(latest, record=record)

    def offset_of_content(self, letter: DeadLetter) -> int:
        """Return the offset of the dead letter from which `corrected` takes the record."""
        return self._corrections.get(self.offsets_of(letter)[0], letter).record.offset

    def offsets_of(self, letter: DeadLetter) -> list[int]:
        """Return the offsets of this dead letter and of the others for its record, in order."""
        return self._repeats.get(letter.record.offset, [letter.record.offset])
