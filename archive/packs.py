"""The format of a pack, and what can still be read from a damaged one.

After the header that every object has (`archive/formats.py`), a pack holds:

    u32       the size of the index
    index     a MessagePack list of extents
    batches   those of each extent, in the order of the index
    index     the same list again
    u32, u16  the size of the index, and its version

Version 1 of the index has only the first three fields of an extent, and ends the pack after the
batches. Version 2 makes each extent readable alone. The object's format is 1 with both.
"""

import re
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
from crc32c import crc32c
from msgspec.structs import astuple, replace

from ringlog.archive import formats
from ringlog.storage.errors import CorruptBatch, DamagedState, TooLarge
from ringlog.storage.records.batch import KEEP_GIL, MAGIC, BatchHeader, check_batch, iter_batches
from ringlog.storage.records.runs import iter_runs
from ringlog.storage.types import NO_TIMESTAMP, Buffer

INDEX_VERSION = 2
_USUAL_INDEX_BYTES = 16 << 10
_SIZE = struct.Struct(">I")
_TRAILER = struct.Struct(">IH")
_EPOCH_POSITION = 12
_MAGIC_POSITION = 16
"""The position of the magic byte in a batch."""
_MAGIC_BYTE = re.compile(bytes([MAGIC]))


class Extent(msgspec.Struct, frozen=True, array_like=True):
    """The result of one fetch in a pack: a partition's batches from offset `begin` up to `end`."""

    partition: int
    end: int
    size_bytes: int
    begin: int = -1
    """-1 in version 1."""
    first_ms: int = NO_TIMESTAMP
    """The lowest timestamp with which one of its batches begins. In a history, of any record."""
    last_ms: int = NO_TIMESTAMP
    """The highest timestamp of its records."""
    position: int = 0
    """Where its batches begin, counted from the pack's first batch."""
    checksum: int = 0
    """The CRC-32C of its batches."""
    own_checksum: int = 0
    """The CRC-32C of the pack's key and the other fields."""


Part = tuple[Extent, memoryview]


class Pack(NamedTuple):
    """The batches of a pack that pass their checks."""

    parts: Sequence[Part]
    damage: DamagedState | None = None
    damaged_extents: Sequence[Extent] = ()
    """Those that the index names, but that are not whole in `parts`."""


class PackIndex(NamedTuple):
    """The extents of a pack, and the position of its first batch."""

    extents: Sequence[Extent]
    position: int

    def of(self, partition: int) -> list[Extent]:
        """Return one partition's extents, in order."""
        return [one for one in self.extents if one.partition == partition]


ReadRange = Callable[[int, int], Buffer]
"""Takes a position and a size, and returns those bytes of a pack, or fewer at its end."""


def checked_extent(partition: int, data: Buffer) -> tuple[Extent, list[BatchHeader]]:
    """Check whole batches, and return their extent and their headers. Raises CorruptBatch.

    One `Run` may stand for the headers of several small batches.
    """
    headers = [header for _, header in iter_runs(data, checks=True)]
    firsts = (one.base_timestamp for one in headers if one.base_timestamp >= 0)
    extent = Extent(
        partition=partition,
        end=headers[-1].next_offset,
        size_bytes=len(data),
        begin=headers[0].base_offset,
        first_ms=min(firsts, default=NO_TIMESTAMP),
        last_ms=max(one.max_timestamp for one in headers),
    )
    return extent, headers


def encode_pack(key: str, parts: Sequence[tuple[Extent, Buffer]]) -> bytes:
    """Return the object for extents and their batches."""
    extents = []
    position = 0
    for extent, data in parts:
        placed = replace(extent, position=position, checksum=crc32c(data, 0, KEEP_GIL))
        extents.append(replace(placed, own_checksum=_own_checksum(key, placed)))
        position += extent.size_bytes
    index = msgspec.msgpack.encode(extents)
    batches = (data for _, data in parts)
    trailer = _TRAILER.pack(len(index), INDEX_VERSION)
    body = [_SIZE.pack(len(index)), index, *batches, index, trailer]
    return formats.seal(key, formats.FIRST_FORMAT, body)


def decode_pack(key: str, data: Buffer) -> Pack:
    """Return the extents of a pack with their batches, or what is left of them."""
    try:
        body = formats.unseal(key, data)
    except DamagedState as error:
        return _salvage(key, memoryview(data)[formats.HEADER_BYTES :], error)
    parts = []
    position = _SIZE.size + _SIZE.unpack_from(body)[0]
    for extent in msgspec.msgpack.decode(body[_SIZE.size : position], type=list[Extent]):
        parts.append((extent, body[position : position + extent.size_bytes]))
        position += extent.size_bytes
    return Pack(parts)


def read_index(key: str, read: ReadRange) -> PackIndex:
    """Read only the first index of a pack, which must have version 2. Raises DamagedState."""
    begin = formats.HEADER_BYTES + _SIZE.size
    data = read(0, _USUAL_INDEX_BYTES)
    end = begin + int.from_bytes(data[formats.HEADER_BYTES : begin])
    if end > len(data) == _USUAL_INDEX_BYTES:
        data = read(0, end)
    with suppress(msgspec.DecodeError, RecursionError, MemoryError):
        extents = msgspec.msgpack.decode(data[begin:end], type=list[Extent])
        if extents and all(one.own_checksum == _own_checksum(key, one) for one in extents):
            return PackIndex(extents, end)
    raise formats.corrupt(key)


def read_parts(
    key: str, read: ReadRange, index: PackIndex, extents: Sequence[Extent]
) -> list[Part]:
    """Read some extents of a pack with one request. Raises DamagedState."""
    begin, end = extents[0].position, extents[-1].position + extents[-1].size_bytes
    data = memoryview(read(index.position + begin, end - begin))
    parts = []
    for extent in extents:
        batches = data[extent.position - begin :][: extent.size_bytes]
        if len(batches) != extent.size_bytes or crc32c(batches) != extent.checksum:
            raise formats.corrupt(key)
        parts.append((extent, batches))
    return parts


def _own_checksum(key: str, extent: Extent) -> int:
    return crc32c(" ".join(map(str, (key, *astuple(extent)[:-1]))).encode())


def _salvage(key: str, body: memoryview, damage: DamagedState) -> Pack:
    """Return the intact batches. Version 1 gives none, as nothing vouches for their partitions."""
    found: dict[int, Extent] = {}
    for index in _indexes(body):
        with suppress(msgspec.DecodeError, RecursionError, MemoryError):
            for extent in msgspec.msgpack.decode(index, type=list[Extent]):
                if extent.own_checksum == _own_checksum(key, extent):
                    found[_SIZE.size + len(index) + extent.position] = extent
    parts: list[Part] = []
    damaged = []
    for position, extent in sorted(found.items()):
        data = body[position : position + extent.size_bytes]
        if len(data) == extent.size_bytes and crc32c(data) == extent.checksum:
            parts.append((extent, data))
        else:
            parts += _intact_ends(extent, data)
            damaged.append(extent)
    return Pack(parts, damage, damaged)


def _indexes(body: memoryview) -> Iterator[memoryview]:
    """Yield the bytes where each copy of the index should be."""
    if len(body) >= _TRAILER.size:
        yield body[_SIZE.size : _SIZE.size + _SIZE.unpack_from(body)[0]]
        size_bytes, version = _TRAILER.unpack(body[-_TRAILER.size :])
        if version == INDEX_VERSION:
            yield body[-_TRAILER.size - size_bytes : -_TRAILER.size]


def _intact_ends(extent: Extent, data: memoryview) -> Iterator[Part]:
    """Yield the batches before the first damaged one of an extent, and those after the last.

    A batch's own CRC does not cover its base offset, and a record's value can look like a batch. So
    a batch counts only if an unbroken run of offsets and bytes ties it to an end of the extent.
    """
    size_bytes, offset = _run(data, 0, extent.begin)
    if size_bytes == extent.size_bytes:
        data = _with_original_epochs(data, extent.checksum)
    if size_bytes:
        yield replace(extent, end=offset, size_bytes=size_bytes), data[:size_bytes]
    searched = size_bytes
    while magic := _MAGIC_BYTE.search(data, searched + _MAGIC_POSITION):
        position = magic.start() - _MAGIC_POSITION
        begin = int.from_bytes(data[position : position + 8])
        searched = position + 1
        if offset <= begin < extent.end:
            stop, end = _run(data, position, begin)
            if (stop, end) == (extent.size_bytes, extent.end):
                yield replace(extent, begin=begin, size_bytes=stop - position), data[position:]
                return
            searched = max(searched, stop)


def _with_original_epochs(data: memoryview, checksum: int) -> memoryview:
    """Correct an extent that fails its checksum although each of its batches is valid.

    Only a leader epoch can be damaged then. It would look like a replaced log to consumers and to
    the comparison with the log. The checksum confirms a guess: a neighbour's epoch, or one flipped
    bit. If none fits, the data is returned unchanged, because the records themselves are intact.
    """
    batches = list(iter_batches(data))
    guessed = bytearray(data)
    for number, (position, header) in enumerate(batches):
        around = [one.leader_epoch for _, one in batches[max(0, number - 1) : number + 2]]
        if around.count(header.leader_epoch) == 3:
            continue
        field = slice(position + _EPOCH_POSITION, position + _MAGIC_POSITION)
        guesses = [epoch.to_bytes(4, signed=True) for epoch in around]
        guesses += [(int.from_bytes(data[field]) ^ (1 << bit)).to_bytes(4) for bit in range(32)]
        for guess in guesses:
            guessed[field] = guess
            if crc32c(guessed) == checksum:
                return memoryview(bytes(guessed))
        guessed[field] = data[field]
    return data


def _run(data: memoryview, position: int, offset: int) -> tuple[int, int]:
    """Return the position and the offset after the valid batches that continue from these."""
    with suppress(CorruptBatch, TooLarge):
        while position < len(data):
            header = check_batch(data, position, max_bytes=len(data))
            if header.base_offset != offset:
                break
            position += header.size_bytes
            offset = header.next_offset
    return position, offset
