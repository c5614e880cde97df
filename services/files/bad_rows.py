"""The file in which `ringlog produce --bad-rows` sets aside the rows that it cannot send."""

import base64
import json
import os
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.storage.fs.cross_platform import locked

BAD_ROWS_HINT = "--bad-rows FILE sets bad rows aside and continues"


class InputRow(NamedTuple):
    """A row as it was read, with the number of its line, or its own number in Parquet or Avro."""

    path: str
    number: int
    data: bytes


class BadRows:
    """Appends a line of JSON for each row, so that a resumed run keeps the earlier ones."""

    def __init__(self, path: Path, inputs: Sequence[str]) -> None:
        if path.is_file():
            for name in inputs:
                if os.path.samestat(path.stat(), os.fstat(0) if name == "-" else Path(name).stat()):
                    raise InvalidArgument(
                        f"--bad-rows {path} is also an input", hint="name another file"
                    )
            with path.open("rb") as stream:
                if not b'{"file": '.startswith(stream.read(9)):
                    raise InvalidArgument(
                        f"--bad-rows {path} exists and holds other data", hint="name a new file"
                    )
        self.path = path
        self.count = 0
        self._synced = 0
        self._stream = path.open("ab", buffering=0)

    def add(self, row: InputRow, error: RinglogError, **more: object) -> None:
        """Write a row and the reason. Raises OSError."""
        fields = {"file": row.path, "line": row.number, "error": error.cause, "hint": error.hint}
        try:
            fields["row"] = row.data.decode()
        except UnicodeDecodeError:
            fields["row_base64"] = base64.b64encode(row.data).decode()
        rest = json.dumps(fields | more).encode() + b"\n"
        try:
            while rest:
                rest = rest[self._stream.write(rest) :]
        except OSError as failure:
            failure.filename = str(self.path)
            raise
        self.count += 1

    def sync(self) -> None:
        """Make the rows durable."""
        if self.count > self._synced and self.path.is_file():
            os.fsync(self._stream.fileno())
            self._synced = self.count

    def close(self) -> None:
        """Make the rows durable, since the user may now delete the input."""
        with self._stream:
            self.sync()


class JobBadRows(BadRows):
    """Sets each bad row of a job aside once.

    A row is made durable before the position after it is committed, so none is lost. A run that was
    killed in between, or one that is fenced but does not know yet, may therefore have written the
    row already. So each line has an id, and a writer first reads what others have appended.
    """

    def __init__(
        self, path: Path, inputs: Sequence[str], job: str, committed: Mapping[str, int]
    ) -> None:
        """`committed` has the number of finished rows of each part, which cannot come again."""
        super().__init__(path, inputs)
        self._job = job
        self._committed = committed
        self._read_bytes = 0
        self._written: set[tuple[str, str, int, int]] = set()

    def add_once(self, row: InputRow, error: RinglogError, part: str, index: int) -> None:
        """Write the row with this index in its part, unless the file has it. Raises OSError."""
        row_id = (self._job, part, index, zlib.crc32(row.data))
        if not self.path.is_file():
            self.add(row, error, id=row_id)
            return
        with locked(self._stream.fileno()):
            self._catch_up()
            if row_id in self._written:
                self.count += 1
            else:
                self.add(row, error, id=row_id)
                self._read_bytes = self._stream.tell()

    def _catch_up(self) -> None:
        with self.path.open("rb") as stream:
            stream.seek(self._read_bytes)
            for line in stream:
                try:
                    fields = json.loads(line)
                except ValueError:
                    if not line.endswith(b"\n"):  # its writer was killed before the commit
                        self._stream.truncate(self._read_bytes)
                        return
                    fields = None
                self._read_bytes += len(line)
                match fields:
                    case {"id": [self._job, str(part), int(index), int(checksum)]}:
                        if index >= self._committed.get(part, 0):
                            self._written.add((self._job, part, index, checksum))
                    case _:
                        pass  # of another job, or of a plain import
                if not line.endswith(b"\n"):
                    self._read_bytes += self._stream.write(b"\n")
                    return
