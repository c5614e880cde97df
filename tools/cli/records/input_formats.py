"""Turn the input of `ringlog produce` into records: raw lines, text, JSON lines or CSV.

Reading has two stages. The first splits the input into entries, one for each record, and the second
parses an entry. `--skip` applies between the two, so it can also skip an entry that is invalid.
Entries are numbered by their line in the input, so that an error says where to look.
"""

import codecs
import dataclasses
import json
import re
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import TypeVar

from ringlog.client.errors import InvalidArgument, RecordTooLarge
from ringlog.client.runtime.arguments import is_too_early
from ringlog.tools.cli.json_records import Content, parse_json_record
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.records.archives import GZIP, gunzipped, kind_of
from ringlog.tools.cli.records.csv_rows import CsvReader
from ringlog.tools.cli.records.lines import (
    ENCODING_HINT,
    MAX_RECORD_BYTES,
    Line,
    as_utf8,
    line_error,
    listed,
    records_of,
    with_lf_endings,
)

T = TypeVar("T")

SMALL_BYTES = 1 << 20
"""A line up to this size is parsed without asking for the broker's limit."""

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
    csv_separator: str | None
    csv_no_quotes: bool
    csv_short_rows: bool
    csv_as_json: bool
    is_named_gz: bool
    warn: Callable[[str], object]
    size_limit: Callable[[], int] = lambda: MAX_RECORD_BYTES
    """Returns the broker's `max_message_bytes`."""
    _warned: set[str] = dataclasses.field(default_factory=set)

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
                hint="name the key column with --key-field, and the separator with --csv-separator",
            )
        for name in ("csv_separator", "csv_no_quotes", "csv_short_rows", "csv_as_json"):
            if getattr(self, name) and self.form != "csv":
                raise InvalidArgument(
                    f"--{name.replace('_', '-')} applies only to CSV", hint="add --format csv"
                )
        if self.csv_separator and not re.fullmatch(r'[^"\r\n\0]', self.csv_separator):
            raise InvalidArgument(
                "--csv-separator must be one character, and not a quote or a line ending",
                hint=r"for example ';' or '\t'",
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
        chunks = self._unpacked(chunks)
        if not self.text:
            yield from self._parsed(self._raw_lines(chunks))
        elif self.form == "csv":
            yield from self._csv_records(chunks)
        else:
            yield from self._parsed(line for line in self._text_lines(chunks) if line[1].strip())

    def _unpacked(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        kind, chunks = kind_of(chunks)
        if kind == GZIP and (self.text or (self.is_named_gz and self.delimiter == b"\n")):
            kind, chunks = kind_of(gunzipped(chunks))
        if kind is not None and self.text:
            raise InvalidArgument(
                f"the input is {kind}", hint="unpack or export it, and send the text file"
            )
        if kind == GZIP:
            self._suggest_text(f"is {kind}")
        elif kind is not None:
            self._warn_once("bytes", f"the input is {kind}; its bytes are sent unchanged")
        return chunks

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            self.warn(text)

    def _suggest_text(self, observation: str) -> None:
        text = f"the input {observation}; bytes are sent unchanged unless you add --text"
        self._warn_once("bytes", text)

    def _check_size(self, number: int, size_bytes: int) -> None:
        """Refuse a line that cannot be sent, since parsing it can take 30 times its size."""
        if size_bytes > SMALL_BYTES and size_bytes > (limit := self.size_limit()):
            raise RecordTooLarge(
                f"the record in line {number} of the input has more than {limit} bytes, which is "
                "the broker's max_message_bytes",
                hint="check that each record ends with a line ending, and each quote is closed",
            )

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
                if is_by_line and not self._warned:
                    self._suggest_text("has CRLF line endings" if line else "has blank lines")
            if first_blank:
                yield from ((blank, b"") for blank in range(first_blank, number))
                first_blank = 0
            yield number, line

    def _text_lines(self, chunks: Iterator[bytes]) -> Iterator[Line]:
        utf8 = as_utf8(chunks, self.encoding, self.delimiter)
        if self.delimiter == b"\n":
            utf8 = with_lf_endings(utf8)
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
        return line_error(number, problem, hint, unit)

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
                "timestamp",
                f"the timestamp {timestamp} in line {number} is before 1974, which misleads "
                "searches by time; timestamps are Unix milliseconds",
            )
        return content

    def _json_key(self, number: int, text: str, name: str) -> bytes:
        hint = "write one JSON object per line, or add --format csv for CSV"
        self._check_size(number, len(text))
        try:
            document = json.loads(text, parse_int=str, parse_float=str)  # keep numbers as written
        except (ValueError, RecursionError) as error:
            reason = re.sub(r"line 1 | \(char \d+\)", "", str(error))
            raise self._error(number, f"is not valid JSON ({reason})", hint) from None
        except MemoryError:
            raise self._error(number, "needs too much memory to parse", "split it") from None
        if not isinstance(document, dict):
            raise self._error(number, "is not a JSON object", hint)
        found: object = document
        for step in [name] if name in document else name.split("."):
            if not isinstance(found, dict) or step not in found:
                raise self._error(
                    number, f"has no field {name!r}", f"its fields are {listed(document)}"
                )
            found = found[step]
        if not isinstance(found, str) or not found.strip():
            raise self._error(
                number,
                f"has {json.dumps(found)[:60]} in the field {name!r}",
                "a key must be a number, or a string that is not blank",
            )
        return found.encode(errors="surrogatepass")

    # -- CSV

    def _csv_records(self, chunks: Iterator[bytes]) -> Iterator[Content]:
        reader = CsvReader(
            key_field=self.key_field,
            separator=self.csv_separator,
            has_quotes=not self.csv_no_quotes,
            allows_short_rows=self.csv_short_rows,
            as_json=self.csv_as_json,
            warn=self._warn_once,
            check_size=self._check_size,
        )
        for row in self._after_skip(reader.rows(as_utf8(chunks, self.encoding, b"\n"))):
            self._decoded(row.number, row.text)
            key, value = reader.key_and_value(row)
            yield key or self.key, value, (), None
