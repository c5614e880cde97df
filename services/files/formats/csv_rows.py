"""Split CSV input into rows, and check each against the header row.

A row that does not fit the header is refused, because its cells may be in the wrong columns.
"""

import csv
import dataclasses
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice, repeat, starmap, takewhile, zip_longest
from operator import itemgetter
from typing import Any, Literal, NamedTuple

import msgspec

from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.tables.cell_types import typed
from ringlog.client.tables.rows import struct_type
from ringlog.services.files.blocks import Block
from ringlog.services.files.folders import CsvHeader, PathField
from ringlog.services.files.formats.csv_doubts import (
    ends_with_totals,
    looks_like_number,
    looks_like_totals,
    looks_like_units,
    value_among,
)
from ringlog.services.files.formats.lines import (
    BLOCK_ROWS,
    ENCODING_HINT,
    MAX_RECORD_BYTES,
    SMALL_BYTES,
    Line,
    is_plain_text,
    line_error,
    listed,
    lists_of,
)

SEPARATORS = "\t;|,"
"""The first one wins a tie, since a comma is the most likely to be part of a column's name."""

_QUOTED = r'"(?:[^"]|"")*+"'
_QUOTED_CELL = re.compile(rf"(?<![^ {SEPARATORS}]){_QUOTED}")
_CELL_BETWEEN_TABS = re.compile(rf"\t( *{_QUOTED}(?![^\t])|[^\t]*)")
_MAX_HEADER_CHARACTERS = 50_000
_MAX_TITLE_LINES = 10
_SAMPLE_ROWS = 20
_HEADER_HINT = "remove any title, comment or second header above the header row"
_ROW_NAMES_HINT = (
    "if the first column has row names, as R writes them, add a cell for it to the header row "
    "(in R: col.names=NA)"
)
FIRST_ROW = "first-row"
"""The value of `--columns` which says that the first row, and no other, has the names."""


class Row(NamedTuple):
    """A row with the number of its first line. `text` has no final line ending."""

    number: int
    text: bytes
    cells: list[str]


class _Lines:
    """Hands out lines one by one, and shows those that have been read with them."""

    def __init__(self, utf8: Iterator[bytes], is_complete: Callable[[bytes], bool]) -> None:
        self._lists = lists_of(utf8, None, MAX_RECORD_BYTES, is_complete)
        self.numbers = range(0)
        """Those of the latest list, whose end is `unread`."""
        self.unread: deque[bytes] = deque()

    def __iter__(self) -> Iterator[Line]:
        for numbers, lines in self._lists:
            self.numbers = numbers
            unread = self.unread = deque(lines)
            while unread:
                number = self.numbers.stop - len(unread)
                yield number, unread.popleft()

    def ahead(self) -> Iterator[bytes]:
        """Yield the lines that come next, without handing them out. This may wait for input."""
        yield from self.unread
        for numbers, lines in self._lists:
            self.numbers = range(numbers.start - len(self.unread), numbers.stop)
            self.unread += lines
            yield from lines


@dataclasses.dataclass(kw_only=True, slots=True)
class CsvReader:
    """Reads one input. Call `blocks` once, and `parse` with the rows to send."""

    key_field: str | None
    time_field: str | None
    separator: str | None
    has_quotes: bool
    allows_short_rows: bool
    as_json: bool
    types: Mapping[str, str]
    path_fields: Mapping[str, PathField]
    columns_option: str | None
    """`FIRST_ROW`, or the names for an input without a header row, separated by commas."""
    keeps_totals: bool
    prefers_tabs: bool
    has_old_rows: bool
    """Whether the rows must be those that releases before 0.13.0 counted.

    They left out `""` in a file of one column, and joined the rows between two quotes in TSV.
    """
    is_earlier_job: bool
    """Whether the rows must be those that releases before 0.12.0 counted."""
    check_size: Callable[[int, int], None]
    """Takes a line number and the size of its row, and raises if that is too large to send."""
    warn: Callable[[str], object]
    log_header: CsvHeader | None = None
    """Applies if the input has no header row."""
    lacks_header: bool = False
    _names: list[str] = dataclasses.field(default_factory=list)
    """The header's cells up to the last one that is not empty."""
    _fields: list[str] = dataclasses.field(default_factory=list)
    """`_names`, with a number after each repeated name."""
    _width: int = 0
    _drops_spaces: bool = True
    """Whether the spaces after a separator belong to it, as the header row shows."""
    _key_column: int | None = None
    _time_column: int | None = None
    _may_be_title: bool = False
    """True if the first row has one name, and no option confirms that it is the header."""
    _folded_names: list[str] = dataclasses.field(default_factory=list)
    _typed_names: dict[str, str] = dataclasses.field(default_factory=dict)
    """`types` by the names as the header row spells them."""
    _added: dict[str, msgspec.Raw] = dataclasses.field(default_factory=dict)
    """The `path_fields` that are not columns."""
    _struct: type[msgspec.Struct] | None = None
    """Has a field for each of `_fields` and `_added`."""
    _doubts: dict[int, InvalidArgument] = dataclasses.field(default_factory=dict)
    """The rows that are probably not data, by their numbers."""
    _taken: list[Line] = dataclasses.field(default_factory=list)
    """The lines of the row that is being parsed, since a quoted cell can span several."""
    _has_held_back: bool = False
    _has_rows: bool = False

    def blocks(
        self, utf8: Iterator[bytes], is_complete: Callable[[bytes, bool], bool]
    ) -> Iterator[Block]:
        """Yield the rows below the header row, except empty ones and repetitions of the header.

        The detail of each is its cells. `is_complete` is that of `lists_of`, but is also told
        whether the line ends a row with all columns.
        """

        def takes_last(line: bytes) -> bool:
            self._has_held_back = not is_complete(line, self._ends_row(line))
            return not self._has_held_back

        lines = _Lines(utf8, takes_last)
        rows: list[Row] = []
        tried = None
        try:
            for row in self._below_header(lines):
                if row is not None and not self._repeats_header(row):
                    rows.append(row)
                    self._check_for_units(row, lines.unread)
                if rows and len(rows) <= BLOCK_ROWS and looks_like_totals(rows[-1].cells):
                    continue  # it is data only if another row follows
                # Between two rows, the parser holds no line, so the unread ones can bypass it.
                is_new_list = bool(rows) and lines.numbers is not tried
                if is_new_list or not lines.unread:
                    yield from _as_block(rows)
                    rows = []
                if is_new_list:
                    tried = lines.numbers
                    if lines.unread and (block := self._split_at_once(lines)):
                        lines.unread.clear()
                        yield block
        except RinglogError:
            yield from _as_block(rows)
            raise
        if ends_with_totals([row.cells for row in rows[-2:]]) and not self.keeps_totals:
            number = rows[-1].number
            hint = "remove it, or add --csv-keep-totals if it is data"
            self._doubts[number] = line_error(number, "looks like a row of totals", hint)
        yield from _as_block(rows)

    def _check_for_units(self, row: Row, below: Iterable[bytes]) -> None:
        is_first = not (self._has_rows or self.columns_option)
        self._has_rows = True
        if is_first and looks_like_units(row.cells, self._sample(below, self.separator)):
            self._doubts[row.number] = line_error(
                row.number,
                "has no number, unlike the rows below, so it looks like units or a second header",
                f"keep one header row, or add --columns {FIRST_ROW} if this row is data",
            )

    def _sample(self, lines: Iterable[bytes], separator: str | None) -> list[list[str]]:
        """Return the first rows of lines that have been read ahead, without the empty ones."""
        texts = (
            line[:SMALL_BYTES].decode(errors="replace") for line in islice(lines, _SAMPLE_ROWS)
        )
        rows = []
        with suppress(csv.Error):  # the last row may be cut off
            for cells in self._parser(texts, separator):
                rows += [list(map(str.strip, cells))] if any(map(str.strip, cells)) else []
        return rows

    def _ends_row(self, last: bytes) -> bool:
        if not self._names:
            return True  # the header row
        if len(last) > SMALL_BYTES:
            return False
        lines = [*(line for _, line in self._taken), last]
        try:
            cells = next(self._parser(line.decode(errors="replace") for line in lines), [])
        except csv.Error:
            return False
        return self.allows_short_rows or len(cells) >= len(self._names)

    def _split_at_once(self, lines: _Lines) -> Block | None:
        """Return the unread lines as rows, if each is one row, and neither empty nor a header."""
        if not is_plain_text(lines.unread):
            return None
        try:
            rows = list(self._parser(map(bytes.decode, lines.unread)))
        except csv.Error:
            return None
        if len(rows) != len(lines.unread) or not all(rows) or looks_like_totals(rows[-1]):
            return None
        first_cells = map(str.casefold, map(str.strip, map(itemgetter(0), rows)))
        if not {"", *self._folded_names}.isdisjoint(first_cells):
            return None
        if self._has_loose_quotes and set(map(len, rows)) != {self._width}:
            return None  # two quotes may have joined cells
        stripped = list(map(bytes.rstrip, lines.unread, repeat(b"\r\n")))
        return Block(lines.numbers[-len(rows) :], stripped, rows)

    def _below_header(self, source: _Lines) -> Iterator[Row | None]:
        lines = iter(source)
        blank = b' "\r\n' + SEPARATORS.encode()
        if (first := next((line for line in lines if line[1].strip(blank)), None)) is None:
            return
        given = self.columns_option not in {None, FIRST_ROW}
        if declared := re.fullmatch(rb"sep=([\t !#-~])[\r\n]*", first[1]):  # as Excel writes it
            self.separator = self.separator or declared[1].decode()
        elif not given and self.log_header and self._is_data(first, source.unread, self.log_header):
            self.lacks_header = True
            self.separator, names = self.log_header
            self._read_header(Row(first[0], b"", list(names)), source)
            self._drops_spaces = self._has_spaced_separators(first[1])
            yield from self._split(chain([first], lines), source)
            return
        else:
            lines = chain([first], lines)
            self._may_be_title = not (self.separator or self.key_field or self.columns_option)
            self.separator = self.separator or self._detect_separator(first, source)
        if given:
            self._read_header(Row(first[0], b"", str(self.columns_option).split(",")), source)
            self._drops_spaces = self.separator == " "
            yield from self._split(lines, source)
            return
        if (header := next(filter(None, self._split(lines, source)), None)) is None:
            return
        self._taken.clear()
        self._drops_spaces = self._has_spaced_separators(header.text)
        self._read_header(header, source)
        if self._may_be_title:  # before a second line of the title is sent as a row
            whole = takewhile(lambda line: line.count(b'"') % 2 == 0, source.unread)
            for number, line in enumerate(islice(whole, _MAX_TITLE_LINES), header.number + 1):
                self._check_for_title(number, line)
        yield from self._split(lines, source)

    def _has_spaced_separators(self, row: bytes) -> bool:
        """Return True for a row such as `id, name`, or one whose columns are aligned by spaces."""
        _, *cells = _QUOTED_CELL.sub("x", row.decode(errors="replace")).split(self.separator)
        starts = {cell[0] for cell in cells if cell}
        return starts == {" "} or self.separator == " "

    def _is_data(self, first: Line, below: Iterable[bytes], header: CsvHeader) -> bool:
        """Tell a row below this header from a title, and from a header row that has changed."""
        self.check_size(first[0], len(first[1]))
        separator, names = header
        known = {name.casefold() for name in names if name}
        cells = self._folded_cells(first[1], separator)
        has_width = len(cells) == len(names)
        has_number = any(map(looks_like_number, cells))
        if not known.isdisjoint(cells):
            return has_width and has_number
        # Spreadsheets pad a title with empty cells, so only the header row below gives it away.
        for line in islice(below, _MAX_TITLE_LINES):
            if sum(map(bool, cells)) > len(names) / 2:
                break
            cells = self._folded_cells(line, separator)
            if known.issubset(cells):
                if self.as_json:
                    raise line_error(first[0], "looks like a title", _HEADER_HINT)
                return False
        return has_width or has_number

    def _folded_cells(self, line: bytes, separator: str) -> list[str]:
        text = line.decode(errors="replace")
        if self.has_quotes:  # a quoted separator does not end a cell
            text = re.sub(r'"([^"]*)"', lambda quoted: quoted[1].replace(separator, " "), text)
        return [cell.strip().casefold() for cell in text.split(separator)]

    def header(self) -> CsvHeader | None:
        """Return the header for a log's next file, unless it looks like data or is too large."""
        names = tuple(self._names)
        if sum(map(len, names)) > _MAX_HEADER_CHARACTERS or any(map(looks_like_number, names)):
            return None
        return (self.separator, names) if self.separator and names else None

    def _repeats_header(self, row: Row) -> bool:
        names = self._folded_names
        if row.cells[0].strip().casefold() not in names:
            return False
        cells = _normalized(row.cells)
        if len(names) == 1 and cells == names and not self.is_earlier_job:
            if self.columns_option or row.cells != self._names:
                return False
            hint = f"remove it, or add --columns {FIRST_ROW} if it is data"
            raise line_error(row.number, "repeats the name of the only column", hint)
        if cells != names and sorted(cells) == sorted(names):
            raise line_error(
                row.number,
                "is a header row with the columns in another order",
                "send each export by itself",
            )
        if cells == names:
            self.warn(f"line {row.number} repeats the header row; such rows are not sent")
        return cells == names

    def parse_block(self, block: Block) -> tuple[list[str], Sequence[bytes], list[str]] | None:
        """Like `parse` for each row, or None if one may need an error."""
        rows = block.details
        if self._may_be_title or set(map(len, rows)) != {len(self._names)}:
            return None
        if not (self._doubts.keys().isdisjoint(block.numbers) and is_plain_text(block.rows)):
            return None
        try:
            values = self._json_rows(block) if self.as_json else block.rows
        except InvalidArgument, ValueError:
            return None
        keys = self._cells(rows, self._key_column, self.key_field)
        return keys, values, self._cells(rows, self._time_column, self.time_field)

    def parse(self, row: Row) -> tuple[str, bytes, str]:
        """Return a row's key, value and time. A missing cell is empty. Raises InvalidArgument."""
        if doubt := self._doubts.pop(row.number, None):
            raise doubt
        if self._may_be_title:
            self._check_for_title(row.number, row.text)
        if len(row.cells) != len(self._names):
            self._check_width(row)
        value = self._json(row.number, row.cells) if self.as_json else row.text
        (key,) = self._cells([row.cells], self._key_column, self.key_field)
        (time,) = self._cells([row.cells], self._time_column, self.time_field)
        return key, value, time

    def _cells(self, rows: Sequence[list[str]], column: int | None, name: str | None) -> list[str]:
        if column is None:
            return ["" if name is None else self.path_fields[name].text] * len(rows)
        return [cells[column].strip() if column < len(cells) else "" for cells in rows]

    def _json_rows(self, block: Block) -> list[bytes]:
        """Like `_json` for rows that have all columns, but a bad cell may raise ValueError."""
        if self._struct is None:
            return list(map(self._json, block.numbers, block.details))
        rows = block.details
        if self._typed_names or self._added:  # on copies, as the block may be parsed again
            rows = [[*cells, *self._added.values()] for cells in rows]
        for name, kind in self._typed_names.items():
            at = self._fields.index(name)
            for cells in rows:
                cells[at] = typed(cells[at], kind)
        return list(map(msgspec.json.encode, starmap(self._struct, rows)))

    def _json(self, number: int, cells: list[str]) -> bytes:
        fields: dict[str, Any] = dict(zip_longest(self._fields, cells[: len(self._names)]))
        for name, kind in self._typed_names.items():
            try:
                fields[name] = typed(fields[name], kind)
            except ValueError as error:
                problem = f"has {fields[name][:60]!r} in the column {name!r}"
                raise line_error(number, problem, str(error)) from None
        fields |= self._added
        return msgspec.json.encode(fields)

    def columns(self) -> tuple[str, ...]:
        """Return the names in the header row, without regard to case."""
        return tuple(name.casefold() for name in self._names)

    def _detect_separator(self, header: Line, source: _Lines) -> str:
        """Return the header's separator. Of several, only one may fit the key and the rows."""
        self.check_size(header[0], len(header[1]))
        unquoted = text = header[1].decode(errors="replace").casefold()
        if self.has_quotes:
            more = islice(source.ahead(), _SAMPLE_ROWS)  # a quoted name may have line breaks
            while text.count('"') % 2 and (line := next(more, None)):
                text += line.decode(errors="replace").casefold()
            unquoted = re.split(r"[\r\n]", _QUOTED_CELL.sub("", text))[0]
        below = source.unread
        found = [one for one in SEPARATORS if one in unquoted]
        if self.key_field is not None:
            key = self.key_field.casefold()
            found = [
                one for one in found if key in (name.strip(' "\r\n') for name in text.split(one))
            ] or found
        if len(found) > 1 and not self.is_earlier_job:
            if self.prefers_tabs and "\t" in found:
                return "\t"
            samples = {one: self._sample(chain([header[1]], below), one) for one in found}
            fitting = [one for one in found if len(set(map(len, samples[one]))) == 1]
            if len(fitting) > 1 and below:
                problem = f"could be split at any of {listed(fitting)}, like the rows below it"
                raise line_error(header[0], problem, "choose with --csv-separator")
            found = fitting or found
        return max(found, key=unquoted.count, default=",")

    def _parser(self, lines: Iterator[str], separator: str | None = None) -> Iterator[list[str]]:
        separator = separator or self.separator
        assert separator is not None
        csv.field_size_limit(MAX_RECORD_BYTES)
        quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if self.has_quotes else csv.QUOTE_NONE
        return csv.reader(
            lines,
            delimiter=separator,
            quoting=quoting,
            skipinitialspace=self._drops_spaces,
            strict=True,
        )

    @property
    def _has_loose_quotes(self) -> bool:
        """Databases write TSV without quoting, so a quote in it may be an ordinary character."""
        is_tsv = self.separator == "\t" and self._width > 1
        return is_tsv and self.has_quotes and not self.has_old_rows

    def _requoted(self, line: str) -> str:
        """If a line of TSV has all columns, make each quote text that does not enclose a cell."""
        if len(cells := _cells_between_tabs(line)) != self._width:
            cells = line.rstrip("\r\n").split("\t")
        if len(cells) != self._width:
            return line
        return "\t".join(
            cell if re.fullmatch(f" *{_QUOTED}", cell) else '"' + cell.replace('"', '""') + '"'
            for cell in (map(str.lstrip, cells) if self._drops_spaces else cells)
        )

    def _continues(self, line: str, source: _Lines) -> bool:
        """Return True if a line of TSV ends inside a quoted cell, since no whole row follows."""
        if not _leaves_last_cell_open(line):
            return False
        following = next(filter(bytes.strip, islice(source.ahead(), BLOCK_ROWS)), None)
        if following is None:  # the cell's end may be unwritten or cut off
            return self._has_held_back or not line.endswith(("\r", "\n"))
        return following.count(b"\t") < self._width - 1

    def _split(self, lines: Iterator[Line], source: _Lines) -> Iterator[Row | None]:
        """Yield each row, or None for an empty one, so that the caller need not wait for more."""
        taken = self._taken

        def texts() -> Iterator[str]:
            size_bytes = 0
            for line in lines:
                size_bytes = len(line[1]) + (size_bytes if taken else 0)
                taken.append(line)
                self.check_size(taken[0][0], size_bytes)
                text = line[1].decode(errors="replace")
                may_be_row = len(taken) == 1 and self._has_loose_quotes and '"' in text
                yield (
                    self._requoted(text)
                    if may_be_row and not self._continues(text, source)
                    else text
                )

        try:
            for cells in self._parser(texts()):
                row = Row(taken[0][0], b"".join(one for _, one in taken).rstrip(b"\r\n"), cells)
                if len(taken) > 2 and self._has_loose_quotes:
                    self._check_for_joined_rows()
                elif len(taken) > 1 and self.has_old_rows:
                    self._doubt_joined_rows()
                yield row if self._is_row(row) else None
                taken.clear()
        except csv.Error as error:
            if self._has_held_back:
                return  # the quote may be closed in that line
            hint = 'close each quote and write " as "", or add --csv-no-quotes'
            raise line_error(taken[0][0], f"is not valid CSV ({error})", hint) from None

    def _check_for_joined_rows(self) -> None:
        (number, _), *inner, (last, _) = self._taken
        if any(line.count(b"\t") == self._width - 1 for _, line in inner):
            problem = f"has a quote that ends in line {last}, with whole rows in between"
            raise line_error(number, problem, "if quotes are text, add --csv-no-quotes")

    def _doubt_joined_rows(self) -> None:
        """A doubt lets a job pass over the joined rows that it has stored, but send no new ones."""
        (number, first), *_, (last_number, last) = self._taken
        tabs = self._width - 1
        if self.separator == "\t" and tabs and first.count(b"\t") == last.count(b"\t") == tabs:
            problem = f"has a quote that ends in line {last_number}, and joins whole rows"
            hint = 'put each of the two cells in quotes, and write " in it as ""'
            self._doubts[number] = line_error(number, problem, hint)

    def _is_row(self, row: Row) -> bool:
        if any(map(str.strip, row.cells)):
            return True
        # Writers quote an empty cell that is alone in its row, to tell it from a blank line.
        if len(row.cells) == self._width == 1 and b'"' in row.text and not self.has_old_rows:
            return True
        if self._width and row.text.strip():
            self.warn(f"line {row.number} has only empty cells; such rows are not sent")
        return False

    def _read_header(self, header: Row, source: _Lines) -> None:
        self._width = len(header.cells)
        names = self._names = _trimmed(header.cells)
        fields = self._fields = _numbered(names)
        self._folded_names = _normalized(names)
        self._added = {
            name: msgspec.Raw(one.json)
            for name, one in self.path_fields.items()
            if name not in names
        }
        self._may_be_title &= len(names) == 1
        if header.text and not self.columns_option and not self._may_be_title:
            self._check_for_row_names(header.number, source)
        if header.text and not self.columns_option and self.key_field in {None, *self._added}:
            self._check_names(header.number, source)
        if self.as_json:
            if any("\ufffd" in name for name in names):
                raise line_error(header.number, "has a name that cannot be decoded", ENCODING_HINT)
            self._struct = struct_type(dict.fromkeys([*fields, *self._added], Any))
        for name, kind in self.types.items():
            if name not in self._added:
                place = _column(header.number, fields, name, "--column-type")
                self._typed_names[fields[place]] = kind
        if self.time_field is not None and self.time_field not in self._added:
            self._time_column = _column(header.number, fields, self.time_field, "--timestamp-field")
        if self.key_field is not None and self.key_field not in self._added:
            self._key_column = _column(header.number, fields, self.key_field, "--key-field")

    def _check_for_row_names(self, number: int, source: _Lines) -> None:
        """Refuse a table in which every row begins with a name that has no column, as R's does."""
        rows = self._sample(source.unread, self.separator)
        is_one_wider = {len(row) for row in rows} == {self._width + 1}
        has_names = 1 < len(rows) == len({row[0] for row in rows})
        if is_one_wider and has_names and any(row[-1] for row in rows):
            problem = "has one cell fewer than each row below it"
            raise line_error(number, problem, f"{_ROW_NAMES_HINT}; otherwise {_HEADER_HINT}")

    def _check_names(self, number: int, source: _Lines) -> None:
        """Refuse a first row that may be data, or the upper row of a header."""
        next(source.ahead(), None)  # a pipe's header row may arrive by itself
        if value := value_among(self._names, self._sample(source.unread, self.separator)):
            problem = f"has {listed([value])}, so it may not be a header row"
            hint = "if the file has none, give its names with --columns NAME,NAME"
        elif "" in self._names[1:]:
            problem = "is a header row with a column that has no name"
            hint = f"name each column, and {_HEADER_HINT}"
        else:
            return
        raise line_error(number, problem, f"{hint}; --columns {FIRST_ROW} takes it as the header")

    def _check_for_title(self, number: int, text: bytes) -> None:
        unquoted = re.sub(rb'"[^"]*"', b"", text).decode(errors="replace").rstrip("\r\n")
        if separator := next((one for one in SEPARATORS if one in unquoted.rstrip(one)), None):
            problem = f"has columns separated by {separator!r}, but the first row has only one"
            hint = f"{_HEADER_HINT}; if there is only one column, give --csv-separator ,"
            raise line_error(number, problem, hint)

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
        width = self._width if self.columns_option and not self.as_json else named
        if any(map(str.strip, row.cells[width:])):
            row_names = f"; {_ROW_NAMES_HINT}" if count == named + 1 else ""
            raise line_error(
                row.number,
                f"has {count} columns, but the header row names {named} "
                f"column{'' if named == 1 else 's'}",
                f"{_HEADER_HINT}, and quote values with a {self.separator!r}{row_names}",
            )


def _cells_between_tabs(line: str) -> list[str]:
    """Split a line at each tab that is not inside a wholly quoted cell."""
    return _CELL_BETWEEN_TABS.findall("\t" + line.rstrip("\r\n"))


def _leaves_last_cell_open(line: str) -> bool:
    return re.fullmatch(r' *"(?:[^"]|"")*+', _cells_between_tabs(line)[-1]) is not None


def _numbered(names: list[str]) -> list[str]:
    """Give a repeated name the first number that is free, as in `id`, `id.1`, `id.2`."""
    fields = []
    taken = set(names)
    last_numbers: dict[str, int] = {}
    for name in names:
        field = name
        number = last_numbers.get(name, 0)
        while name in last_numbers and field in taken:
            number += 1
            field = f"{name}.{number}"
        last_numbers[name] = number
        taken.add(field)
        fields.append(field)
    return fields


def _as_block(rows: list[Row]) -> Iterator[Block]:
    if rows:
        yield Block(*zip(*rows, strict=True))


def _trimmed(cells: list[str]) -> list[str]:
    names = [cell.strip() for cell in cells]
    while names and not names[-1]:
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
