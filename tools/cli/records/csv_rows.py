"""Split CSV input into rows, and check each against the header row.

A row that does not fit the header is refused, because its cells may be in the wrong columns.
"""

import codecs
import csv
import dataclasses
import re
from collections.abc import Callable, Iterator
from itertools import chain, zip_longest
from typing import Literal, NamedTuple

import msgspec

from ringlog.tools.cli.output import counted
from ringlog.tools.cli.records.lines import (
    ENCODING_HINT,
    MAX_RECORD_BYTES,
    Line,
    line_ending,
    line_error,
    listed,
    records_of,
)

SEPARATORS = "\t;|,"
"""The first one wins a tie, since a comma is the most likely to be part of a column's name."""

_TOTALS = frozenset({"total", "totals", "total:", "subtotal", "grand total", "sum"})
_HEADER_HINT = "remove any lines above the header row"


class Row(NamedTuple):
    """A row with the number of its first line. `text` has no final line ending."""

    number: int
    text: bytes
    cells: list[str]


@dataclasses.dataclass(kw_only=True, slots=True)
class CsvReader:
    """Reads one input. Call `rows` once, and `parse` with the rows to send."""

    key_field: str | None
    time_field: str | None
    separator: str | None
    has_quotes: bool
    allows_short_rows: bool
    as_json: bool
    warn: Callable[[str, str], object]
    """Takes the kind of a warning and its text."""
    check_size: Callable[[int, int], None]
    """Takes a line number and the size of its row, and raises if that is too large to send."""
    _names: list[str] = dataclasses.field(default_factory=list)
    """The header's cells up to the last one that is not empty."""
    _width: int = 0
    _key_column: int | None = None
    _time_column: int | None = None
    _may_be_title: bool = False
    """True if the first row has one name, and no option confirms that it is the header."""
    _has_sent: bool = False

    def rows(self, utf8: Iterator[bytes]) -> Iterator[Row]:
        """Yield the rows below the header row, except empty ones and repetitions of the header."""
        ending, utf8 = line_ending(utf8)
        lines: Iterator[Line] = (
            (number, line.removeprefix(codecs.BOM_UTF8) + ending)
            for number, line in enumerate(records_of(utf8, ending, MAX_RECORD_BYTES), 1)
        )
        blank = b' "\r\n' + SEPARATORS.encode()
        if (first := next((line for line in lines if line[1].strip(blank)), None)) is None:
            return
        if declared := re.fullmatch(rb"sep=([\t !#-~])[\r\n]+", first[1]):  # as Excel writes it
            self.separator = self.separator or declared[1].decode()
        else:
            lines = chain([first], lines)
            self._may_be_title = self.separator is None and self.key_field is None
            self.separator = self.separator or self._detect_separator(first)
        rows = self._split(lines, self.separator)
        if (header := next(rows, None)) is None:
            return
        self._read_header(header)
        names = _normalized(header.cells)
        for row in rows:
            if row.cells[0].strip().casefold() not in names:
                yield row
            elif (cells := _normalized(row.cells)) == names:
                self.warn("header", f"line {row.number} repeats the header row, and is not sent")
            elif sorted(cells) == sorted(names):
                raise line_error(
                    row.number,
                    "is a header row with the columns in another order",
                    "send each export by itself",
                )
            else:
                yield row

    def parse(self, row: Row) -> tuple[str, bytes, str]:
        """Return a row's key, value and time. A missing cell is empty. Raises InvalidArgument."""
        if self._may_be_title:
            self._check_for_title(row)
        if len(row.cells) != len(self._names):
            self._check_width(row)
        if row.cells[0].strip().casefold() in _TOTALS:
            self.warn("total", f"line {row.number} looks like a row of totals, and is sent too")
        value = row.text
        if self.as_json:
            fields = zip_longest(self._names, row.cells[: len(self._names)])
            value = msgspec.json.encode(dict(fields))
        return _cell(row, self._key_column), value, _cell(row, self._time_column)

    def columns(self) -> tuple[str, ...]:
        """Return the names in the header row, without regard to case."""
        return tuple(name.casefold() for name in self._names)

    def _detect_separator(self, header: Line) -> str:
        """Return the most frequent separator of those that yield the key column, or else of all."""
        self.check_size(header[0], len(header[1]))
        text = header[1].decode(errors="replace").casefold()
        unquoted = re.sub(r'"[^"]*"?', "", text) if self.has_quotes else text
        found = [one for one in SEPARATORS if one in unquoted]
        if self.key_field is not None:
            key = self.key_field.casefold()
            found = [
                one for one in found if key in (name.strip(' "\r\n') for name in text.split(one))
            ] or found
        separator = max(found, key=unquoted.count, default=",")
        if len(found) > 1 and (self.as_json or self.key_field is not None):
            self.warn(
                "separator",
                f"the header row contains {listed(found)}; columns are split at {separator!r} "
                "unless you give --csv-separator",
            )
        return separator

    def _split(self, lines: Iterator[Line], separator: str) -> Iterator[Row]:
        taken: list[Line] = []  # a quoted cell can span lines

        def source() -> Iterator[str]:
            size_bytes = 0
            for line in lines:
                size_bytes = len(line[1]) + (size_bytes if taken else 0)
                taken.append(line)
                self.check_size(taken[0][0], size_bytes)
                yield line[1].decode(errors="replace")

        csv.field_size_limit(MAX_RECORD_BYTES)
        quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if self.has_quotes else csv.QUOTE_NONE
        try:
            for cells in csv.reader(
                source(), delimiter=separator, quoting=quoting, skipinitialspace=True, strict=True
            ):
                if any(map(str.strip, cells)):
                    yield Row(taken[0][0], b"".join(one for _, one in taken).rstrip(b"\r\n"), cells)
                taken.clear()
        except csv.Error as error:
            if "new-line" in str(error):
                problem, hint = "has mixed line endings", "end all lines in the same way"
            else:
                problem = f"is not valid CSV ({error})"
                hint = 'close each quote and write " as "", or add --csv-no-quotes'
            raise line_error(taken[0][0], problem, hint) from None

    def _read_header(self, header: Row) -> None:
        self._width = len(header.cells)
        names = self._names = _trimmed(header.cells)
        self._may_be_title &= len(names) == 1
        if self.as_json:
            self._check_json_names(header)
        if self.time_field is not None:
            self._time_column = _column(header.number, names, self.time_field, "--timestamp-field")
        if self.key_field is not None:
            self._key_column = _column(header.number, names, self.key_field, "--key-field")
        elif "" in names[1:]:
            self.warn(
                "unnamed",
                f"the header row in line {header.number} has a column without a name; if the "
                "header has two rows, remove the upper one",
            )
        elif numbers := [name for name in names if re.fullmatch(r"[-+]?\d[\d.,:/-]*", name)]:
            self.warn(
                "no header",
                f"line {header.number} is taken for the header row and is not sent, although it "
                f"contains {listed(numbers[:1])}; if the file has no header row, add one",
            )

    def _check_json_names(self, header: Row) -> None:
        if any("\ufffd" in name for name in self._names):
            raise line_error(header.number, "has a name that cannot be decoded", ENCODING_HINT)
        seen = set()
        for name in self._names:
            if name in seen:
                problem = f"has several columns named {name[:40]!r}"
                raise line_error(header.number, problem, "each field of JSON needs its own name")
            seen.add(name)

    def _check_for_title(self, row: Row) -> None:
        """Refuse the first row if it has more columns than the header, and warn of later ones."""
        unquoted = re.sub(rb'"[^"]*"', b"", row.text).decode(errors="replace")
        if separator := next((one for one in SEPARATORS if one in unquoted.rstrip(one)), None):
            problem = f"has columns separated by {separator!r}, but the first row has only one"
            hint = f"{_HEADER_HINT}; if there is only one column, give --csv-separator ,"
            if not self._has_sent:
                raise line_error(row.number, problem, hint)
            self.warn("title", f"line {row.number} {problem}; {hint}")
        self._has_sent = True

    def _check_width(self, row: Row) -> None:
        count, named = len(row.cells), len(self._names)
        if count < named and not self.allows_short_rows:
            raise line_error(
                row.number,
                f"has {count} of {named} columns, separated by {self.separator!r}",
                f"check that the file is complete, and {_HEADER_HINT}; if rows omit empty cells "
                "at their end, add --csv-short-rows",
            )
        # Only the row's text can carry a value whose column has no name.
        width = named if self.as_json else self._width
        if any(map(str.strip, row.cells[width:])):
            raise line_error(
                row.number,
                f"has {count} columns, but the header row names {counted(named, 'column')}",
                f"{_HEADER_HINT}, and quote values with a {self.separator!r}",
            )
        if any(map(str.strip, row.cells[named:])):
            self.warn(
                "unnamed",
                f"line {row.number} has a value in a column without a name; if the file starts "
                f"with a title, {_HEADER_HINT}",
            )


def _cell(row: Row, column: int | None) -> str:
    return "" if column is None or column >= len(row.cells) else row.cells[column].strip()


def _trimmed(cells: list[str]) -> list[str]:
    names = [cell.strip() for cell in cells]
    while not names[-1]:
        names.pop()
    return names


def _normalized(cells: list[str]) -> list[str]:
    return [name.casefold() for name in _trimmed(cells)]


def _column(number: int, names: list[str], name: str, option: str) -> int:
    found = [place for place, each in enumerate(names) if each == name] or [
        place for place, each in enumerate(names) if each.casefold() == name.casefold()
    ]
    if len(found) != 1:
        raise line_error(
            number,
            f"has {len(found) or 'no'} columns named {name!r}",
            f"it has {listed(names)}; check {option} and --csv-separator, and {_HEADER_HINT}",
        )
    return found[0]
