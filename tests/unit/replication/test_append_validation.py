"""Tests for parsing and validating the entries of an append."""

import pytest

from ringlog.replication.configuration import Configuration
from ringlog.replication.entries import encode_log_start
from ringlog.replication.follower import ReceivedBatch, ReceivedControlEntry, parse_entries
from ringlog.replication.messages import Append, BadMessage, ControlRow
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import Offset, Position

ONE, TWO = encode_batch([b"v"]), encode_batch([b"v", b"w"])


def at(offset: int, own: int) -> Position:
    return Position(Offset(offset), own)


def row(offset: int, term: int = 3, kind: EntryKind = EntryKind.TERM_OPENING) -> ControlRow:
    return ControlRow(offset, term, kind, b"")


def append(
    *own: ControlRow, end: tuple[int, int], previous: tuple[int, int] = (10, 4), term: int = 3
) -> Append:
    return Append(term, at(*previous), 2, at(*end), at(0, 0), own)


def test_control_entries_precede_the_batch_at_their_offset() -> None:
    message = append(row(10), row(12), row(12), row(13), end=(13, 8))
    entries = parse_entries(message, (TWO, ONE))
    assert [(entry.begin, entry.end, entry.term) for entry in entries] == [
        (at(10, 4), at(10, 5), 3),
        (at(10, 5), at(12, 5), 3),
        (at(12, 5), at(12, 6), 3),
        (at(12, 6), at(12, 7), 3),
        (at(12, 7), at(13, 7), 3),
        (at(13, 7), at(13, 8), 3),
    ]


def test_batch_has_the_term_of_the_preceding_control_entry() -> None:
    message = append(row(12), end=(13, 5))
    first, opening, second = parse_entries(message, (TWO, ONE))
    assert (first.term, opening.term, second.term) == (2, 3, 3)


def test_frame_with_several_batches_is_split_without_changing_them() -> None:
    entries = parse_entries(append(end=(14, 4)), (TWO + ONE, ONE))
    assert [bytes(entry.data) for entry in entries if isinstance(entry, ReceivedBatch)] == [
        TWO,
        ONE,
        ONE,
    ]


def test_configuration_entry_is_decoded() -> None:
    configuration = Configuration(("a",), ("b",))
    sent = ControlRow(10, 3, EntryKind.CONFIGURATION, configuration.encode())
    (entry,) = parse_entries(append(sent, end=(10, 5)), ())
    assert isinstance(entry, ReceivedControlEntry)
    assert entry.configuration == configuration


@pytest.mark.parametrize(
    ("message", "payload"),
    [
        (append(end=(11, 4)), ()),
        (append(end=(10, 5)), ()),
        (append(row(10), end=(10, 4)), ()),
        (append(row(11), end=(12, 5)), (TWO,)),
        (append(row(9), end=(10, 5)), ()),
        (append(row(12), row(11), end=(12, 6)), (TWO,)),
        (append(row(10, 1), end=(10, 5)), ()),
        (append(row(10, 3), row(10, 2), end=(10, 6)), ()),
        (append(row(10, 4), end=(10, 5)), ()),
        (append(end=(10, 4), term=1), ()),
        (append(end=(11, 4)), (ONE[:-1],)),
        (append(end=(11, 4)), (ONE[:-1] + b"?",)),
        (append(end=(11, 4)), (ONE + b"?",)),
        (append(row(10, kind=EntryKind.CONFIGURATION), end=(10, 5)), ()),
        (append(row(10, kind=EntryKind.LOG_START), end=(10, 5)), ()),
    ],
)
def test_inconsistent_entries_reject_the_whole_append(
    message: Append, payload: tuple[bytes, ...]
) -> None:
    with pytest.raises(BadMessage):
        parse_entries(message, payload)


def test_log_start_entry_is_accepted() -> None:
    sent = ControlRow(10, 3, EntryKind.LOG_START, encode_log_start(Offset(4)))
    (entry,) = parse_entries(append(sent, end=(10, 5)), ())
    assert isinstance(entry, ReceivedControlEntry)
    assert entry.row is sent
