"""Fit text and tables to the width of a terminal.

Every function that prints escapes its text, so that a record cannot move the cursor or change
colours. Lines are broken only at spaces, so a name or an id is never split.
"""

import os
import re
import shutil
import sys
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import groupby, zip_longest
from typing import NamedTuple

import click
from rich.cells import cell_len, set_cell_size

from ringlog.tools.cli.output import escape_text

_GAP = "  "
_ELLIPSIS = "..."
_LEAST_CLIPPED = 6
"""A clipped column keeps at least this width."""
_NAMES_AT_ENDS = 2
"""The first and the last cell can leave their row. Other cells must remain to keep it a table."""
_BREAK = re.compile(r" (?!(?:-b|--context|--credentials|--target|--from) )")
"""A space at which a line may end. Before these options, the line would end with a complete command
that reaches another cluster."""
_HAS_PRINTED = "ringlog.has_printed"


class _Table(NamedTuple):
    """The lines of a table. `head` has the names of the columns."""

    head: list[str]
    body: list[str]


def width() -> int:
    """Return the number of columns that the output should fit."""
    return shutil.get_terminal_size().columns


def height() -> int:
    """Return the number of lines on the screen."""
    return shutil.get_terminal_size().lines


def start_section() -> None:
    """Print a blank line, unless this is the first thing that the command prints."""
    context = click.get_current_context(silent=True)
    if context is not None and context.meta.get(_HAS_PRINTED):
        click.echo()


def print_heading(text: str) -> None:
    """Start a section with a bold line."""
    start_section()
    _echo(wrap(escape_text(text), width()), is_bold=True)


def print_text(text: str, indent: str = "") -> None:
    """Print a paragraph."""
    _echo(indent + line for line in wrap(escape_text(text), width() - len(indent)))


def print_verbatim(text: str) -> None:
    """Print all of a text with its own line breaks, indented to set it apart from our words."""
    _echo(_GAP + escape_text(line) for line in text.removesuffix("\n").split("\n"))


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    title: str = "",
    *,
    clipped: Sequence[str] = (),
) -> None:
    """Print a table as a section.

    With `clipped`, each row has one line: those columns are cut short, and no column is wrapped.
    """
    if title:
        print_heading(title)
    else:
        start_section()
    table = _lay_out(columns, rows, clipped)
    _echo(table.head, is_bold=True)
    _echo(table.body)


def table_lines(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return the lines of a table, for a display that refreshes itself."""
    table = _lay_out(columns, rows, ())
    return table.head + table.body


def wrap(text: str, room: int) -> list[str]:
    """Break a text at spaces. A word that is wider than `room` gets a line of its own."""
    if cell_len(text) <= room:
        return [text]
    first, *words = _BREAK.split(text)
    lines = [first]
    for word in words:
        if cell_len(lines[-1]) + 1 + cell_len(word) <= room:
            lines[-1] += f" {word}"
        elif word:
            lines.append(word)
    return lines


def clip(text: str, room: int) -> str:
    """Shorten a text to `room` columns, and show that something is missing."""
    if cell_len(text) <= room:
        return text
    return set_cell_size(text, max(0, room - len(_ELLIPSIS))) + _ELLIPSIS


def summary(text: str, room: int, most_lines: int) -> str:
    """Shorten a text, and each of its words, so that it wraps into a few lines."""
    lines = wrap(" ".join(clip(word, room) for word in escape_text(text).split(" ")), room)
    if len(lines) > most_lines:
        lines[most_lines - 1 :] = [clip(" ".join(lines[most_lines - 1 :]), room)]
    return " ".join(lines)


def _lay_out(
    columns: Sequence[str], rows: Iterable[Sequence[object]], clipped: Sequence[str]
) -> _Table:
    """Arrange a table. A row that cannot fit becomes a list of `name: value` lines."""
    cells = [tuple(escape_text(str(cell)) for cell in row) for row in rows]
    too_wide: set[tuple[str, ...]] = set()
    widths = _widths(columns, cells, clipped)
    if widths is None and any(columns):
        by_size = sorted(cells, key=lambda row: sum(_longest_word([text]) for text in row))
        # Find the first of these rows with which the table no longer fits.
        count = bisect_left(
            range(len(cells)), 1, key=lambda last: _widths(columns, by_size[: last + 1], ()) is None
        )
        too_wide = set(by_size[count:])
        widths = _widths(columns, by_size[:count], ()) if count else None
    if widths is None:
        return _Table([], _stacked(columns, cells))
    is_clipped = [name in clipped for name in columns]
    body: list[str] = []
    for is_list, part in groupby(cells, too_wide.__contains__):
        body += [""] if body else []
        if is_list:
            body += _stacked(columns, list(part))
        else:
            body += [line for row in part for line in _row_lines(row, widths, is_clipped)]
    return _Table(_row_lines(columns, widths, is_clipped) if any(columns) else [], body)


def _widths(
    columns: Sequence[str], cells: Sequence[Sequence[str]], clipped: Sequence[str]
) -> list[int] | None:
    """Return the columns' widths for the first of these ways that fits, or None if none does.

    1. Side by side. The widest columns are wrapped or clipped as far as necessary.
    2. The same, but a long name in the first column gets a line of its own, as in `df`.
    3. The same, and a long name in the last column gets a line of its own too.
    """
    by_column = list(zip(columns, *cells, strict=True))
    widths = [max(map(cell_len, texts)) for texts in by_column]
    is_clipped = [name in clipped for name in columns]
    if clipped:
        pairs = zip(widths, is_clipped, strict=True)
        least = [min(full, _LEAST_CLIPPED) if may_clip else full for full, may_clip in pairs]
    else:
        least = [_longest_word(texts) for texts in by_column]
    room = width() - len(_GAP) * (len(columns) - 1)
    if sum(least) > room and clipped:
        room = sum(least)  # a list of hundreds of rows is worse than lines that are too long
    elif sum(least) > room:
        first = max(1, cell_len(columns[0]))
        if room - sum(least[1:]) < first and columns[-1] and len(columns) > _NAMES_AT_ENDS:
            least[-1] = max(cell_len(columns[-1]), room - sum(least[:-1]))
        left = room - sum(least[1:])
        if left < first:
            return None
        least[0] = max(size for size in map(cell_len, by_column[0]) if size <= left)
        widths[0] = least[0]
    widths = [min(full, room) for full in widths]
    while sum(widths) > room:
        can_shrink = (place for place, size in enumerate(widths) if size > least[place])
        widths[max(can_shrink, key=widths.__getitem__)] -= 1
    return widths


def _longest_word(texts: Iterable[str]) -> int:
    return max(cell_len(word) for text in texts for word in _BREAK.split(text))


def _row_lines(row: Sequence[str], widths: Sequence[int], is_clipped: Sequence[bool]) -> list[str]:
    lines: list[str] = []
    if not is_clipped[0] and _longest_word(row[:1]) > widths[0]:
        lines = wrap(row[0], width())
        row = ["", *row[1:]]
    below: list[str] = []
    if not is_clipped[-1] and _longest_word(row[-1:]) > widths[-1]:
        below = [" " * (width() - cell_len(one)) + one for one in wrap(row[-1], width())]
        row = [*row[:-1], ""]
    pieces = [
        [clip(text, size)] if may_clip else wrap(text, size)
        for text, size, may_clip in zip(row, widths, is_clipped, strict=True)
    ]
    padded = (map(set_cell_size, parts, widths) for parts in zip_longest(*pieces, fillvalue=""))
    return lines + [_GAP.join(parts).rstrip(" ") for parts in padded] + below


def _stacked(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> list[str]:
    lines: list[str] = []
    for row in cells:
        if lines and any(columns):
            lines.append("")
        if any(columns):
            texts = [f"{name}: {text}" for name, text in zip(columns, row, strict=True) if text]
        else:
            texts = [": ".join(row)]  # the first cell is the name
        for text in texts:
            first, *rest = wrap(text, width() - len(_GAP))
            lines += [
                first,
                *(_GAP + one if cell_len(_GAP + one) <= width() else one for one in rest),
            ]
    return lines


def _echo(lines: Iterable[str], *, is_bold: bool = False) -> None:
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    has_style = is_bold and sys.stdout.isatty() and not is_plain
    for line in lines:
        click.echo(click.style(line, bold=True) if has_style else line)
    if context := click.get_current_context(silent=True):
        context.meta[_HAS_PRINTED] = True
