"""Turn the input of `ringlog produce` into records: raw lines, text, JSON lines or CSV.

Reading has two stages. The first splits the input into entries, one for each record, and the second
parses an entry. `--skip` applies between the two, so it can also skip an entry that is invalid.
Entries are numbered by their line in the input, so that an error says where to look.
"""

import codecs
import csv
import dataclasses
import json
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import TypeVar

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.arguments import is_too_early
from ringlog.tools.cli.json_records import Content, parse_json_record
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.records.lines import ENCODING_HINT, as_utf8, records_of

T = TypeVar("T")
Line = tuple[int, bytes]
"""A line's number, starting at 1, and its bytes."""

MAX_RECORD_BYTES = 64 << 20

_CSV_SEPARATORS = ",;\t|"
_MARKS = {
    codecs.BOM_UTF8: "starts with a byte order mark (BOM), which becomes part of the first record",
    codecs.BOM_UTF16_LE: "looks like UTF-16",
    codecs.BOM_UTF16_BE: "looks like UTF-16",
}


@dataclasses.dataclass(kw_only=True, slots=True)
class InputFormat:
    """The options of `ringlog produce` that say how to read its input."""

    form: str
    delimiter: bytes
    text: bool
    encoding: str | None
    key: bytes | None
    key_separator: bytes | None
    key_field: str | None
    null_marker: bytes | None
    skip: int
    warn: Callable[[str], object]
    _has_warned: bool = False

    def __post_init__(self) -> None:
        sources = {
            "--key": self.key,
            "--key-separator": self.key_separator,
            "--key-field": self.key_field,
            "--format json": self.form == "json" or None,
        }
        if len(given := [name for name, value in sources.items() if value is not None]) > 1:
            raise InvalidArgument(
                f"{given[0]} and {given[1]} both set the key", hint="omit one of the two options"
            )
        if self.form == "csv" and (self.key_separator or self.delimiter != b"\n"):
            raise InvalidArgument(
                "--format csv cannot be combined with --key-separator or --delimiter",
                hint="the column separator is detected; name the key column with --key-field",
            )
        if self.null_marker is not None and (self.form != "value" or self.key_field is not None):
            raise InvalidArgument(
                "--null-marker cannot be combined with --key-field, or with --format json or csv",
                hint='use --key or --key-separator, or write "value": null with --format json',
            )
        try:
            "".encode(self.encoding or "utf-8")
        except (LookupError, UnicodeError):
            raise InvalidArgument(
                f"unknown encoding {self.encoding!r}", hint="for example cp1252, latin-1 or utf-16"
            ) from None
        self.text |= bool(self.encoding) or self.form != "value" or self.key_field is not None

    def records(self, chunks: Iterator[bytes]) -> Iterator[Content]:
        """Yield the records of the input. Raises InvalidArgument at the first invalid one."""
        if not self.text:
            yield from self._parsed(self._raw_lines(chunks))
        elif self.form == "csv":
            yield from self._csv_records(self._text_lines(chunks))
        else:
            yield from self._parsed(line for line in self._text_lines(chunks) if line[1].strip())

    def _warn_once(self, text: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.warn(text)

    def _suggest_text(self, observation: str) -> None:
        self._warn_once(f"the input {observation}; bytes are sent unchanged unless you add --text")

    def _raw_lines(self, chunks: Iterator[bytes]) -> Iterator[Line]:
        """Yield the lines unchanged. Drop trailing blank lines if every record needs a key."""
        head = next(chunks, b"")
        for mark, observation in _MARKS.items():
            if head.startswith(mark):
                self._suggest_text(observation)
        is_by_line = self.delimiter == b"\n"
        if is_by_line and re.match(rb"(\0?[ -~]\0){4}|(\0[ -~]){4}", head):
            self._suggest_text("looks like UTF-16")
        if is_by_line and b"\r" in head and b"\n" not in head:
            self._suggest_text("has CR line endings")
        first_blank = 0
        lines = records_of(chain([head], chunks), self.delimiter, MAX_RECORD_BYTES)
        for number, line in enumerate(lines, 1):
            if not line or line[-1] == 0x0D:
                if self.key_separator and self.key_separator not in line and len(line) < 2:
                    first_blank = first_blank or number
                    continue
                if is_by_line and not self._has_warned:
                    self._suggest_text("has CRLF line endings" if line else "has blank lines")
            if first_blank:
                yield from ((blank, b"") for blank in range(first_blank, number))
                first_blank = 0
            yield number, line

    def _text_lines(self, chunks: Iterator[bytes]) -> Iterator[Line]:
        utf8 = as_utf8(chunks, self.encoding, self.delimiter)
        for number, line in enumerate(records_of(utf8, self.delimiter, MAX_RECORD_BYTES), 1):
            # Concatenated files have a BOM at the start of each part.
            yield number, line.removeprefix(codecs.BOM_UTF8).rstrip(b"\r")

    def _after_skip(self, entries: Iterator[T]) -> Iterator[T]:
        if (count := sum(1 for _ in islice(entries, self.skip))) < self.skip:
            raise InvalidArgument(
                f"--skip is {self.skip}, but the input has only {counted(count, 'record')}",
                hint="give the same input and options as in the run that you are resuming",
            )
        return entries

    def _parsed(self, lines: Iterator[Line]) -> Iterator[Content]:
        is_json = self.form == "json" or self.key_field is not None
        for number, line in self._after_skip(lines):
            text = self._decoded(number, line) if self.text else ""
            if is_json and text.lstrip().startswith("["):
                raise self._error(
                    number,
                    "starts a JSON array, but each line must be one JSON object",
                    "convert the file first: jq -c '.[]' FILE",
                )
            if self.key_separator is not None:
                key, found, value = line.partition(self.key_separator)
                if not found:
                    raise self._error(
                        number,
                        f"does not contain {self.key_separator!r}",
                        "with --key-separator, every record needs a key"
                        + ("" if line.strip() else "; --text skips blank lines"),
                    )
                yield key, None if value == self.null_marker else value, (), None
            elif self.key_field is not None:
                yield self._json_key(number, text, self.key_field), line, (), None
            elif self.form == "json":
                yield self._json_record(number, line)
            else:
                yield self.key, None if line == self.null_marker else line, (), None

    def _error(self, number: int, problem: str, hint: str) -> InvalidArgument:
        unit = "line" if self.text and self.delimiter == b"\n" else "record"
        return InvalidArgument(f"{unit} {number} of the input {problem}", hint=hint)

    def _decoded(self, number: int, line: bytes) -> str:
        try:
            return line.decode()
        except UnicodeDecodeError:
            problem = f"is not valid {self.encoding or 'UTF-8'}"
            raise self._error(number, problem, ENCODING_HINT) from None

    # -- JSON lines

    def _json_record(self, number: int, line: bytes) -> Content:
        try:
            content = parse_json_record(line)
        except (ValueError, RecursionError) as error:
            raise self._error(
                number,
                f"is not a record as `consume --format json` prints it: {error}",
                "to send each line as a value, omit --format json; --key-field then sets the key",
            ) from None
        if is_too_early(timestamp := content[3] or 0):
            self._warn_once(
                f"the timestamp {timestamp} in line {number} is before 1974, so retention may "
                "delete the record at once; timestamps are Unix milliseconds"
            )
        return content

    def _json_key(self, number: int, text: str, name: str) -> bytes:
        hint = "write one JSON object per line, or add --format csv for CSV"
        try:
            document = json.loads(text, parse_int=str, parse_float=str)  # keep numbers as written
        except (ValueError, RecursionError) as error:
            reason = re.sub(r"line 1 | \(char \d+\)", "", str(error))
            raise self._error(number, f"is not valid JSON ({reason})", hint) from None
        if not isinstance(document, dict):
            raise self._error(number, "is not a JSON object", hint)
        found: object = document
        for step in [name] if name in document else name.split("."):
            if not isinstance(found, dict) or step not in found:
                raise self._error(
                    number, f"has no field {name!r}", f"its fields are {_listed(document)}"
                )
            found = found[step]
        if not isinstance(found, str):
            raise self._error(
                number,
                f"has {json.dumps(found)[:60]} in the field {name!r}",
                "a key must be a string or a number",
            )
        return found.encode(errors="surrogatepass")

    # -- CSV

    def _csv_records(self, lines: Iterator[Line]) -> Iterator[Content]:
        """Yield each row below the header row, with its text as the value."""
        filled = (line for line in lines if line[1].strip(b" " + _CSV_SEPARATORS.encode()))
        if (first := next(filled, None)) is None:
            return
        if declared := re.fullmatch(rb"sep=([\t -~])", first[1]):  # as Excel reads and writes it
            separator = declared[1].decode()
        else:
            unquoted = re.sub(r'"[^"]*"', "", self._decoded(*first))
            separator = max(_CSV_SEPARATORS, key=unquoted.count)
            lines = chain([first], lines)
        rows = self._csv_rows(lines, separator)
        if (header := next(rows, None)) is None:
            return
        number, _, names = header
        column = None if self.key_field is None else self._column(number, names, self.key_field)
        for number, row, cells in self._after_skip(rows):
            self._decoded(number, row)
            if any(cells[len(names) :]):
                raise self._error(
                    number,
                    f"has {len(cells)} columns, but the header row has {len(names)}",
                    f"start the file with its header row, and quote values with a {separator!r}",
                )
            if column is not None and not any(cells[column : column + 1]):
                raise self._error(
                    number, f"has nothing in the column {names[column]!r}", "every row needs a key"
                )
            yield self.key if column is None else cells[column].encode(), row, (), None

    def _csv_rows(
        self, lines: Iterator[Line], separator: str
    ) -> Iterator[tuple[int, bytes, list[str]]]:
        """Yield the first line number, the bytes and the cells of each row that is not empty."""
        taken: list[Line] = []  # a quoted value can span lines

        def source() -> Iterator[str]:
            for line in lines:
                taken.append(line)
                yield line[1].decode(errors="replace") + "\n"

        csv.field_size_limit(MAX_RECORD_BYTES)
        try:
            for row in csv.reader(
                source(), delimiter=separator, skipinitialspace=True, strict=True
            ):
                if any(cells := [cell.strip() for cell in row]):
                    yield taken[0][0], b"\n".join(line for _, line in taken), cells
                taken.clear()
        except csv.Error as error:
            raise self._error(
                taken[0][0], f"is not valid CSV ({error})", 'close each quote, and write " as ""'
            ) from None

    def _column(self, number: int, names: list[str], name: str) -> int:
        found = [place for place, each in enumerate(names) if each == name] or [
            place for place, each in enumerate(names) if each.casefold() == name.casefold()
        ]
        if len(found) != 1:
            raise self._error(
                number,
                f"has {len(found) or 'no'} columns named {name!r}",
                f"it has {_listed(names)}; check --key-field, and remove any lines above the "
                "header row",
            )
        return found[0]


def _listed(names: Iterable[str]) -> str:
    return ", ".join(repr(name[:40]) for name in islice(names, 20)) or "none"
