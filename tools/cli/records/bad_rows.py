"""The file in which `ringlog produce --bad-rows` sets aside the rows that it cannot send."""

import base64
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ringlog.client.errors import InvalidArgument, RinglogError


class InputRow(NamedTuple):
    """A row as it was read, with the number of its line, or its own number in Parquet."""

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
        self._stream = path.open("ab", buffering=0)

    def add(self, row: InputRow, error: RinglogError) -> None:
        """Write a row and the reason. Raises OSError."""
        fields = {"file": row.path, "line": row.number, "error": error.cause, "hint": error.hint}
        try:
            fields["row"] = row.data.decode()
        except UnicodeDecodeError:
            fields["row_base64"] = base64.b64encode(row.data).decode()
        rest = json.dumps(fields).encode() + b"\n"
        try:
            while rest:
                rest = rest[self._stream.write(rest) :]
        except OSError as failure:
            failure.filename = str(self.path)
            raise
        self.count += 1

    def close(self) -> None:
        """Make the rows durable, since the user may now delete the input."""
        with self._stream:
            if self.count and self.path.is_file():
                os.fsync(self._stream.fileno())
