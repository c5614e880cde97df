"""Read regular files to their end before the first send, so that a refused file stores nothing.

Parsing is about half the work of an import, so the records are kept for the sending if they fit.
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

import msgspec

from ringlog.client.errors import InvalidArgument, RinglogError, reworded
from ringlog.client.producer.bulk import Records
from ringlog.services.files.bad_rows import BAD_ROWS_HINT
from ringlog.services.files.blocks import Block, Rows
from ringlog.services.files.input_files import InputFiles
from ringlog.services.files.topic_limits import TopicLimits

MAX_CHECKED_BYTES = 2_000_000_000
"""A larger file is sent as it is read."""
MAX_KEPT_BYTES = 512 << 20
"""Inputs whose records need more than this are read a second time."""
MAX_MEMORY_BYTES = 16 << 20
"""Records beyond this are kept in a temporary file."""
_LENGTH_BYTES = 8


class Parsed(NamedTuple):
    """A run of valid rows with their records, or a bad row with its error."""

    path: str
    block: Block
    records: Records | RinglogError


class _Kept(msgspec.Struct, array_like=True):
    """A `Parsed` while it waits for the sending."""

    path: bytes
    numbers: Sequence[int]
    rows: Sequence[bytes]
    keys: Sequence[bytes | None] = ()
    values: Sequence[bytes | None] = ()
    headers: Sequence[tuple[tuple[str, bytes | None], ...]] = ()
    timestamps: Sequence[int | None] = ()
    error: tuple[str, str] | None = None
    """The cause and the hint for a bad row."""

    def parsed(self) -> Parsed:
        path, block = os.fsdecode(self.path), Block(self.numbers, self.rows)
        if self.error:
            return Parsed(path, block, InvalidArgument(self.error[0], hint=self.error[1]))
        return Parsed(path, block, Records(self.keys, self.values, self.headers, self.timestamps))


_decode_kept = msgspec.msgpack.Decoder(_Kept).decode


def parsed_rows(inputs: Iterable[tuple[str, Rows]], limits: TopicLimits) -> Iterator[Parsed]:
    """Parse each input as it is read. The blocks lose their details."""
    for path, rows in inputs:
        parse = limits.applied_to(rows).parse
        for whole in rows.blocks:
            for block, records in parse(whole):
                yield Parsed(path, Block(block.numbers, block.rows), records)


class FirstPass:
    """Checks the inputs of one command, and then gives their rows. Close it afterwards."""

    def __init__(self, inputs: InputFiles, limits: TopicLimits, *, sets_aside: bool) -> None:
        """With `sets_aside`, a bad row is no reason to refuse its file."""
        self._inputs = inputs
        self._limits = limits
        self._sets_aside = sets_aside
        checked = [size is not None and size <= MAX_CHECKED_BYTES for size in inputs.sizes]
        self._checks_all = all(checked)
        if inputs.options.skip and not self._checks_all:
            checked = []  # where `--skip` ends is unknown until the other inputs have been read
        self._files = list(compress(inputs.files, checked))
        self.total_bytes = sum(filter(None, compress(inputs.sizes, checked)))
        """The size of the files that `check` reads."""
        self._kept = tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115 see `close`
        self._kept_count = 0
        if not self._checks_all or self.total_bytes > MAX_KEPT_BYTES:
            self.close()

    def check(self, on_read: Callable[[int], object]) -> None:
        """Raise the error that would stop the sending halfway."""
        inputs = self._inputs
        if not self._checks_all or inputs.options.form == "csv-text":
            inputs.check_starts(inputs.files)
        if not self._files:
            return
        try:
            for one in parsed_rows(inputs.read(on_read, self._files), self._limits):
                if isinstance(one.records, RinglogError) and not self._sets_aside:
                    raise with_bad_rows_hint(one.records)
                if not self._kept.closed:
                    self._keep(one)
        except RinglogError as error:
            hint = "; ".join(filter(None, [error.hint, "nothing was sent"]))
            raise reworded(inputs.located(error), hint=hint) from None

    def rows(self, on_read: Callable[[int], object]) -> Iterator[Parsed]:
        """Yield the rows of all inputs. Unless they can be set aside, a block may be empty."""
        if self._kept.closed:
            yield from parsed_rows(self._inputs.read(on_read), self._limits)
            return
        self._kept.seek(0)
        total_bytes = self.total_bytes
        count = self._kept_count
        for done in range(count):
            size_bytes = int.from_bytes(self._kept.read(_LENGTH_BYTES))
            yield _decode_kept(self._kept.read(size_bytes)).parsed()
            on_read(total_bytes * (done + 1) // count - total_bytes * done // count)

    def close(self) -> None:
        """Drop the kept records."""
        with suppress(OSError):
            self._kept.close()

    def _keep(self, parsed: Parsed) -> None:
        path, block, records = parsed
        kept = _Kept(os.fsencode(path), (), ())
        if self._sets_aside:
            kept.numbers, kept.rows = list(block.numbers), block.rows
        if isinstance(records, RinglogError):
            kept.error = records.cause, records.hint
        else:
            kept.keys, kept.values, kept.headers, kept.timestamps = records
        try:
            encoded = msgspec.msgpack.encode(kept)
            self._kept.write(len(encoded).to_bytes(_LENGTH_BYTES))
            self._kept.write(encoded)
            self._kept.flush()
        except OSError, UnicodeEncodeError:
            # The temporary folder is full or read-only, or an error quotes text that is not UTF-8.
            self.close()
            return
        self._kept_count += 1
        if self._kept.tell() > MAX_KEPT_BYTES:
            self.close()


def with_bad_rows_hint(error: RinglogError) -> RinglogError:
    """Return the error of a bad row, for a command without `--bad-rows`."""
    return reworded(error, hint=f"{error.hint}; {BAD_ROWS_HINT}")
