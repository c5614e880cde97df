"""Find the pending dead letters that stand for the same record.

A rewound group fails on a record again, and on the copies of earlier redrives. Each failure makes a
dead letter. A redrive sends one of them, and acks all of them in one request, so that an
interruption cannot leave one to be sent later.
"""

import hashlib

import msgspec

from ringlog.client.group_info import DeadLetter
from ringlog.client.record import Record, first_appearance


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


class RepeatedLetters:
    """The pending dead letters of one partition, by their offsets in the dead-letter topic."""

    def __init__(self) -> None:
        self._first: dict[bytes, int] = {}
        self._repeats: dict[int, list[int]] = {}

    def add(self, letter: DeadLetter) -> None:
        """Note a pending dead letter. Call this in offset order."""
        record = failed_record(letter)
        # The content counts too: a topic that was recreated and loaded again can have another
        # record with the same offset and timestamp.
        identity = msgspec.json.encode([first_appearance(record), record.key, record.value])
        offset = letter.record.offset
        first = self._first.setdefault(hashlib.blake2b(identity, digest_size=16).digest(), offset)
        if first != offset:
            self._repeats[offset] = self._repeats.setdefault(first, [first])
            self._repeats[offset].append(offset)

    def offsets_of(self, letter: DeadLetter) -> list[int]:
        """Return the offsets of this dead letter and of the others for its record, in order."""
        return self._repeats.get(letter.record.offset, [letter.record.offset])
