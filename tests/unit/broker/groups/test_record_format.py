"""The record format of `__groups`."""

from collections.abc import Sequence

import pytest

from ringlog.broker.groups.loader import (
    BEGIN,
    END,
    PART,
    PART_BYTES,
    Entry,
    commands_batch,
    read_entries,
    snapshot_batches,
)
from ringlog.broker.groups.state.commands import Command, UnreadableCommands, encode_commands
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.groups.fake_coordinator import joined

NOW_MS = 1_700_000_000_000


def entries(batch: bytes, first: int = 0) -> list[Entry]:
    return read_entries(batch, 0, read_header(batch), first)


def test_group_commands_round_trip() -> None:
    commands = [joined("a"), joined("b")]
    batch = commands_batch("g", commands, NOW_MS)
    assert entries(batch) == [Entry(0, b"", "g", commands, len(batch), NOW_MS)]
    assert read_header(batch).max_timestamp == NOW_MS


def test_empty_snapshot_has_only_begin_and_end_records() -> None:
    (batch,) = snapshot_batches([], NOW_MS)
    assert [entry.mark for entry in entries(batch)] == [BEGIN, END]


def test_snapshot_is_split_into_ordered_batches_of_bounded_size() -> None:
    row = [joined("m" * 20_000)]
    size = len(encode_commands(row))
    parts: list[tuple[str, Sequence[Command]]] = [
        (f"g{number}", row) for number in range(3 * PART_BYTES // size)
    ]
    batches = list(snapshot_batches(parts, NOW_MS))
    assert 2 < len(batches) < 6
    found = [entry for batch in batches for entry in entries(batch)]
    assert [entry.mark for entry in found] == [BEGIN, *[PART] * len(parts), END]
    assert [(entry.group_id, entry.commands) for entry in found[1:-1]] == parts
    sizes = [
        sum(len(encode_commands(e.commands)) for e in entries(b) if e.commands) for b in batches
    ]
    assert all(PART_BYTES <= total < PART_BYTES + size for total in sizes[:-1])
    # A batch's size is counted once, on its first record.
    assert sum(entry.batch_bytes for entry in found) == sum(map(len, batches))


def test_records_before_a_mid_batch_log_start_are_skipped() -> None:
    (batch,) = snapshot_batches([("a", [joined("x")]), ("b", [joined("y")])], NOW_MS)
    assert [entry.offset for entry in entries(batch, first=2)] == [2, 3]


@pytest.mark.parametrize(
    "batch",
    [
        encode_batch([b"\x09\x90"], keys=[b"g"]),
        encode_batch([b""], keys=[b"g"]),
        encode_batch([encode_commands([])], keys=[None]),
        encode_batch([None], keys=[b"g"]),
        encode_batch([encode_commands([])], keys=[b"\xff"]),
        encode_batch([encode_commands([])], keys=[b"g"], headers=[(("snapshot", b"new"),)]),
    ],
)
def test_unknown_record_is_rejected_with_its_offset(batch: bytes) -> None:
    with pytest.raises(UnreadableCommands, match="offset 0: "):
        entries(batch)
