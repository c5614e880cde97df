"""How far the import jobs of a topic have come. This is a stored format.

The positions are in the compacted topic `TOPIC.ringlog-jobs`. A key is `JOB/PART`, and a value is a
`Position` as JSON. They hold no offsets and no topic id, so they stay right in a restored copy.
"""

import json
import zlib
from collections import defaultdict
from collections.abc import Sequence
from typing import Literal

import msgspec

from ringlog.client.admin.sync import Admin
from ringlog.client.consumer.sync import Consumer
from ringlog.client.errors import InvalidArgument, RinglogError, UnknownTopic
from ringlog.client.protocol.owned_topics import JOBS_SUFFIX
from ringlog.storage.shell import shell_command

_SETTINGS = {"cleanup.policy": "compact", "segment.bytes": 1 << 20}


class JobFormat(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What decides the shape of the values of `produce --job`."""

    version: Literal[1] = 1
    form: str
    """A value of `--format`."""
    is_by_name: bool = False
    """Whether each file's name chooses. `form` is then for the names that do not tell."""
    avro_union_names: bool = True
    folder_fields: bool | None = None
    is_earlier: bool = False
    """Whether a release before 0.12.0 began the job, so that its defaults still apply."""


class FileState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What `produce --job` knows of a file. A position stored at level 6 has none."""

    version: Literal[1] = 1
    name: str
    """Its latest name. The part is its first name, with a number if an earlier file had that."""
    inode: int = 0
    born_ns: int = 0
    modified_ns: int = 0
    head: int | None = None
    """A CRC-32 of its first row."""
    options: int | None = None
    """A CRC-32 of the options with which it was last read."""
    format: JobFormat | None = None
    """The job's format when the file was last read. Releases before 0.12.0 store none."""
    types: dict[str, str] = {}
    """The types of the fields that its folders' names gave."""
    header: tuple[str, tuple[str, ...]] | None = None
    """The separator and column names of CSV, which may be from an earlier file of its log."""
    open_bytes: int = 0
    """The size of the last row, if that was sent without a line ending."""
    repeated: int = 0
    """How many such rows have grown later, and were sent again."""
    copy_of: str = ""
    copied: int = 0
    """How many of its rows were sent from the part that it is a copy of."""
    is_waiting: bool = False
    """Whether a last row without a line ending was held back."""
    was_open: bool = False
    """Whether it is a delivery that was still being written."""
    is_replaced: bool = False
    """Whether it is gone, and another file has its name."""


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one part of a job, such as a file."""

    version: Literal[1] = 1
    rows: int = 0
    """The number of rows at the start of the part that are stored or set aside."""
    records: int = 0
    """How many of those are stored."""
    checksum: int = 0
    """A CRC-32 by which a later run recognizes these rows."""
    is_done: bool = False
    """Whether the part had no more rows."""
    stamp: str = ""
    """For a finished file, its size and times. While they stay, it is not read again."""
    file: FileState | None = None

    @property
    def bad_rows(self) -> int:
        """The number of rows that were set aside."""
        others = self.file.copied - self.file.repeated if self.file else 0
        return self.rows - self.records - others

    def after(self, rows: Sequence[bytes]) -> Position:
        """Return the position after more rows. It does not depend on how they are grouped."""
        checksum = zlib.crc32(b"\n".join([*rows, b""]), self.checksum)
        return Position(rows=self.rows + len(rows), checksum=checksum)

    def has_rows_of(self, other: Position) -> bool:
        """Return True if both positions follow the same rows."""
        return self.rows == other.rows and (not self.rows or self.checksum == other.checksum)


def file_state(part: str, position: Position) -> FileState:
    """Return `position.file`, or as much of it as a position without that field has."""
    if position.file is not None:
        return position.file
    _, modified_ns, _, inode = map(int, (position.stamp or "0:0:0:0").split(":"))
    return FileState(name=part, inode=inode, modified_ns=modified_ns)


def value_of(position: Position) -> bytes:
    """Return a position as JSON. msgspec would refuse a file's name that is not UTF-8."""
    return json.dumps(msgspec.to_builtins(position), separators=(",", ":")).encode()


def key_of(job: str, part: str) -> bytes:
    """Return the key of a position. A file's name need not be UTF-8."""
    return f"{job}/{part}".encode(errors="surrogateescape")


def prepare_topic(admin: Admin, topic: str) -> None:
    """Create the topic for the positions of `topic`, or check that it keeps them."""
    name = topic + JOBS_SUFFIX
    try:
        config = admin.describe_topic(name).config
    except UnknownTopic:  # only the first run needs the right to create it
        admin.create_topic(name, config=_SETTINGS, exist_ok=True)
        return
    if config["cleanup.policy"] != "compact":
        alter = shell_command("ringlog topic alter", name, config="cleanup.policy=compact")
        raise InvalidArgument(
            f"the positions of jobs would expire in topic {name!r}", hint=f"run: {alter}"
        )


def read_positions(consumer: Consumer, topic: str) -> dict[str, dict[str, Position]]:
    """Return the committed positions by job and part."""
    latest = {record.key or b"": record.value for record in consumer.replay(topic + JOBS_SUFFIX)}
    jobs = defaultdict[str, dict[str, Position]](dict)
    for key, value in latest.items():
        job, _, part = key.decode(errors="surrogateescape").partition("/")
        if value is not None and part:
            try:
                jobs[job][part] = msgspec.convert(json.loads(value), Position)
            except (ValueError, RecursionError, msgspec.ValidationError) as error:
                raise RinglogError(
                    f"cannot read the position {key!r} in {topic + JOBS_SUFFIX}: {error}",
                    hint="upgrade ringlog if a later release wrote it; otherwise send a tombstone "
                    "for that key",
                ) from None
    return dict(jobs)
