"""Small checksummed JSON files that are replaced atomically.

A state file contains the same line twice, so that damage in one place leaves a valid copy:

    {"crc32c":"9c1d3f0a","format":1,"body":{...}}
    {"crc32c":"9c1d3f0a","format":1,"body":{...}}

Each line ends with a newline. Its CRC-32C (RFC 3720, appendix B.4) covers the text from `"format"`
to the last brace. A read either returns a value that was written or raises.

Once `write_state` returns, the new value survives a power cut. After an interrupted write, the file
has either the old or the new value. A leftover `<name>.tmp` is ignored, and the next write
overwrites it.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import crc32c
import msgspec

from ringlog.storage.errors import DamagedState, WrongDirectory
from ringlog.storage.fs.interface import Directory

TEMPORARY_SUFFIX: Final = ".tmp"

_HEAD: Final = b'{"crc32c":"'
_CRC_END: Final = len(_HEAD) + 8
_REST_START: Final = _CRC_END + len(b'",')


class LoadedState[T: msgspec.Struct](NamedTuple):
    """The result of `load_state`."""

    value: T
    format: int
    """Format version of the file, which is never newer than the caller supports."""
    damaged_copy: bool
    """True if one of the two copies is damaged, so the caller should rewrite the file."""


class _Envelope(msgspec.Struct):
    crc32c: str
    format: int
    body: msgspec.Raw


def encode_state(
    body: msgspec.Struct,
    *,
    format: int,  # noqa: A002 - matches the JSON key
    seed: int = 0,
) -> bytes:
    """Encode a state file. `seed` is the initial CRC value, as in `load_state`."""
    rest = b'"format":%d,"body":%b}' % (format, msgspec.json.encode(body))
    return b'%b%08x",%b\n' % (_HEAD, crc32c.crc32c(rest, seed), rest) * 2


def write_state(
    directory: Directory,
    name: str,
    body: msgspec.Struct,
    *,
    format: int,  # noqa: A002 - matches the JSON key
    seed: int = 0,
    sync_names: bool = True,
) -> None:
    """Create or replace a state file atomically and durably.

    If `sync_names` is False, the change is durable only after the caller syncs the directory.

    Raises:
        DiskFull: There is no space. The old value is unchanged.
        LogDirFailed: Any other failure. The broker must stop.
    """
    _write_temporary(directory, name, encode_state(body, format=format, seed=seed), sync=True)
    directory.rename(name + TEMPORARY_SUFFIX, name)
    if sync_names:
        directory.sync()


def write_states_together(
    root: Directory, name: str, contents: Sequence[tuple[Directory, bytes]]
) -> bool:
    """Replace the state file `name` in many directories under `root`, with two flushes in all.

    The order is that of `write_state`: no file is renamed before all new contents are durable, and
    True is returned only once the renames are. After False or an error, each file has its old or
    its new value, which may not be durable. `contents` holds the results of `encode_state`.
    """
    directories = [directory for directory, _ in contents]

    def write() -> None:
        for directory, data in contents:
            _write_temporary(directory, name, data, sync=False)

    def rename() -> None:
        for directory in directories:
            directory.rename(name + TEMPORARY_SUFFIX, name)

    return root.sync_after(write, directories) and root.sync_after(rename, directories)


def _write_temporary(directory: Directory, name: str, data: bytes, *, sync: bool) -> None:
    file = directory.open(name + TEMPORARY_SUFFIX, create=True)
    try:
        file.truncate(0)
        file.pwrite([data], 0)
        if sync:
            file.sync()
    finally:
        file.close()


def read_state[T: msgspec.Struct](
    directory: Directory,
    name: str,
    type: type[T],  # noqa: A002 - as in msgspec
    *,
    format: int,  # noqa: A002 - matches the JSON key
    seed: int = 0,
    repair: bool = False,
) -> T:
    """Return a state file's value. With `repair`, rewrite the file if one copy is damaged.

    Raises the errors of `load_state` and, when rewriting, those of `write_state`.
    """
    loaded = load_state(directory, name, type, format=format, seed=seed)
    if repair and loaded.damaged_copy:
        write_state(directory, name, loaded.value, format=format, seed=seed)
    return loaded.value


def load_state[T: msgspec.Struct](
    directory: Directory,
    name: str,
    type: type[T],  # noqa: A002 - as in msgspec
    *,
    format: int,  # noqa: A002 - matches the JSON key
    seed: int = 0,
) -> LoadedState[T]:
    """Read a state file and report whether one of its copies is damaged.

    Args:
        directory: The directory that contains the file.
        name: The file name.
        type: The type of the body. Fields that older formats lack must have defaults.
        format: The newest format version that the caller supports.
        seed: The initial CRC value. Partition files use the partition seed, so that another
            partition's file fails the check. Other files use 0.

    Raises:
        FileMissing: The file does not exist.
        DamagedState: Both copies are corrupt, or they are valid but differ.
        WrongDirectory: The file has a newer format.
        ReadFailed: The disk read failed.
    """
    data = directory.read_file(name)
    path = f"{directory.path}/{name}"
    good = {line for line in _candidates(data) if _is_valid(line, seed)}
    if not good:
        raise DamagedState("both copies are corrupt", path=path)
    if len(good) > 1:
        raise DamagedState("the two copies have valid checksums but differ", path=path)
    line = good.pop()
    value, written_format = _decode(line, type, path, newest=format)
    return LoadedState(value, written_format, damaged_copy=data != line * 2)


def _candidates(data: bytes) -> set[bytes]:
    """Return the possible copies: both halves, and the first line in case of truncation."""
    half = len(data) // 2
    return {data[:half], data[half:], data[: data.find(b"\n") + 1]}


def _is_valid(line: bytes, seed: int) -> bool:
    """Return True if `line` is a complete copy with a valid CRC."""
    if not line.startswith(_HEAD) or not line.endswith(b"}\n"):
        return False
    rest = line[_REST_START:-1]
    return line[len(_HEAD) : _REST_START] == b'%08x",' % crc32c.crc32c(rest, seed)


def _decode[T: msgspec.Struct](
    line: bytes,
    type: type[T],  # noqa: A002 - as in msgspec
    path: str,
    *,
    newest: int,
) -> tuple[T, int]:
    try:
        envelope = msgspec.json.decode(line, type=_Envelope)
        if envelope.format > newest:
            raise WrongDirectory(
                f"{path} was written by a newer ringlog (format {envelope.format}; this "
                f"version supports up to {newest})",
                hint="use the ringlog version that wrote the file, or a newer one",
            )
        return msgspec.json.decode(envelope.body, type=type), envelope.format
    except msgspec.MsgspecError as error:
        raise DamagedState(f"the body is invalid: {error}", path=path) from error
