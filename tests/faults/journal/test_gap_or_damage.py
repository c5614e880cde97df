"""Whether an incomplete frame is a gap in a file copy or damage, for every possible input."""

import itertools

import pytest

from ringlog.storage.journal import scan
from ringlog.storage.journal.file import JournalMark

FRAME = 10
NEIGHBOUR = FRAME + 2
INPUTS = [
    # Which frames the mark calls durable. "unknown" is a mark of release 0.4.0.
    ["unknown", "earlier", "this", "past-the-end"],
    ["original", "copy"],
    # What is bad in the frame.
    ["table", "batches"],
    # The frame that follows it in the file.
    ["readable", "lost", "unwritten"],
    # Whose place in the file is blank.
    ["none", "own", "next", "both"],
]
TABLE = """
    unknown       *         *        *                   *          damage
    earlier       *         table    *                   none,next  gap
    earlier       *         table    *                   own,both   damage
    earlier       *         batches  readable,unwritten  *          damage
    earlier       *         batches  lost                none,own   gap
    earlier       *         batches  lost                next,both  damage
    this          original  *        *                   *          damage
    this          copy      *        readable            *          damage
    this          copy      table    lost,unwritten      none,next  gap
    this          copy      table    lost,unwritten      own,both   damage
    this          copy      batches  unwritten           *          damage
    this          copy      batches  lost                none,own   gap
    this          copy      batches  lost                next,both  damage
    past-the-end  original  *        *                   *          damage
    past-the-end  copy      *        *                   none,next  gap
    past-the-end  copy      *        *                   own,both   damage
"""
ROWS = [line.split() for line in TABLE.strip().splitlines()]


def cases_of(row):
    cells = zip(row[:-1], INPUTS, strict=True)
    return itertools.product(*(every if cell == "*" else cell.split(",") for cell, every in cells))


def verdict(monkeypatch, durable, directory, bad_part, neighbour, blank):
    readable = [FRAME + 1, *{"readable": [NEIGHBOUR], "lost": [NEIGHBOUR + 1]}.get(neighbour, [])]
    if bad_part == "batches":
        readable.append(FRAME)
    ends = {"unknown": 0, "earlier": FRAME, "this": FRAME + 1, "past-the-end": max(readable) + 2}
    blanks = {"none": [], "own": [FRAME], "next": [NEIGHBOUR], "both": [FRAME, NEIGHBOUR]}
    mark = JournalMark(
        is_in_use=True,
        journal_id=1,
        first_needed=FRAME,
        written_end=ends[durable],
        is_copy=directory == "copy",
    )
    monkeypatch.setattr(scan, "_frames", lambda *_: dict.fromkeys(readable))
    frames = scan._NeededFrames(memoryview(b""), mark)
    frames._has_blank_place = blanks[blank].__contains__
    return "gap" if frames._is_gap_of_a_copy(FRAME) else "damage"


def test_the_table_has_each_input_once():
    listed = [case for row in ROWS for case in cases_of(row)]
    assert sorted(listed) == sorted(itertools.product(*INPUTS))


@pytest.mark.parametrize("row", ROWS, ids=" ".join)
def test_an_incomplete_frame(row, monkeypatch):
    for case in cases_of(row):
        assert verdict(monkeypatch, *case) == row[-1], case
