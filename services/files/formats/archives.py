"""Recognize binary input by its first bytes, and decompress it with bounded memory."""

import re
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from itertools import chain
from pathlib import Path
from typing import Protocol

from ringlog.client.errors import InvalidArgument
from ringlog.services.files.formats.lines import CHUNK_BYTES, chunks_of

CODECS = {f"compressed with {name}": name for name in ("gzip", "bzip2", "xz", "zstd")}
"""The kinds that `decompressed` reads, and the name that it takes for each."""
PARQUET = "a Parquet file"
AVRO = "an Avro container file"

_HEAD_BYTES = 512
_GZIP_WBITS = 31
_XZ_MEMORY_BYTES = 130 << 20
"""Enough for a dictionary of 128 MiB, which is also zstd's own limit. `xz -9` uses half of that."""
# A signature that is a word includes the bytes after it, so that no line of text matches.
_TABLES_AND_ARCHIVES = {
    rb"\x1f\x8b\x08": "compressed with gzip",
    rb"BZh[1-9](1AY&SY|\x17rE8P\x90)": "compressed with bzip2",
    rb"\xfd7zXZ\x00": "compressed with xz",
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": "compressed with zstd",
    rb"\x04\x22\x4d\x18": "compressed with lz4",
    rb"\xff\x06\x00\x00sNaPpY": "compressed with snappy",
    rb"PAR1\x15": PARQUET,
    rb"PK\x03\x04": "a zip archive or a spreadsheet",
    rb"7z\xbc\xaf\x27\x1c": "a 7-Zip archive",
    rb"Rar!\x1a\x07": "a RAR archive",
    rb".{256}\x00ustar": "a tar archive",
    rb"\xd0\xcf\x11\xe0": "an Office document",
    rb"ARROW1\x00\x00|\xff{4}...\x00.\x00{3}": "an Arrow or Feather file",
    rb"Obj\x01": AVRO,
    rb"ORC[^ -~].{0,16}[\x02-\x08]": "an ORC file",
    rb"SQLite format 3\x00": "an SQLite database",
    rb".{8}DUCK.\x00{3}": "a DuckDB database",
    rb"\x93NUMPY": "a NumPy file",
    rb"\x89HDF\r\n": "an HDF5 file",
}
OPAQUE_KINDS = {
    rb"%PDF-\d\.\d\s": "a PDF document",
    rb"\x80[\x04\x05]\x95": "a Python pickle",
    rb"\x89PNG\r\n": "a PNG image",
    rb"\xff\xd8\xff[\xdb\xe0-\xef]": "a JPEG image",
    rb"\x7fELF": "an ELF program",
}
"""Files without rows inside, which `--format bytes` cuts into lines."""
_KINDS = _TABLES_AND_ARCHIVES | OPAQUE_KINDS


class DamagedArchive(InvalidArgument):
    """A compressed input or an Avro file is cut off, or fails its check."""


def kind_of(chunks: Iterator[bytes], delimiter: bytes) -> tuple[str | None, Iterator[bytes]]:
    """Return the words for a known binary format, or None for any other, and the whole input."""
    head = b""
    kind = None
    for chunk in chunks:
        head += chunk
        kind = next((_KINDS[one] for one in _KINDS if re.match(one, head, re.DOTALL)), None)
        # A complete record from a slow pipe must not wait for more input.
        if kind is not None or len(head) >= _HEAD_BYTES or delimiter in head:
            break
    return kind, chain([head], chunks)


def is_avro_file(path: Path) -> bool:
    """Return True for an Avro container file, which may be compressed as a whole."""
    try:
        with path.open("rb") as stream:
            kind, chunks = kind_of(chunks_of(stream, lambda _size: None), b"\n")
            if kind in CODECS:
                kind, _ = kind_of(decompressed(chunks, CODECS[kind]), b"\n")
    except OSError, InvalidArgument:
        return False  # the error is reported when the file is sent
    return kind == AVRO


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int, /) -> bytes: ...


def _library(codec: str) -> tuple[Callable[[], _Decompressor], type[Exception]]:
    """Return what creates a decompressor, and the error that it raises."""
    if codec == "gzip":
        return lambda: zlib.decompressobj(_GZIP_WBITS), zlib.error
    if codec == "zstd":
        return zstd.ZstdDecompressor, zstd.ZstdError
    if codec == "bzip2":
        import bz2  # imported late: Python can be built without it

        return bz2.BZ2Decompressor, OSError
    import lzma  # likewise

    return lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ, _XZ_MEMORY_BYTES), lzma.LZMAError


def decompressed(chunks: Iterator[bytes], codec: str) -> Iterator[bytes]:
    """Yield the contents of all concatenated streams. Raises InvalidArgument unless all are whole.

    `bz2.open` and `lzma.open` would take a damaged later stream for padding, and ignore it.
    """
    create, error_type = _library(codec)
    stream = create()
    try:
        for chunk in chunks:
            rest = chunk
            while rest := rest.lstrip(b"\0") if stream.eof else rest:  # padding may follow
                if stream.eof:
                    stream = create()
                while not stream.eof and (data := stream.decompress(rest, CHUNK_BYTES)):
                    yield data
                    rest = getattr(stream, "unconsumed_tail", b"")  # all but zlib keep it inside
                rest = stream.unused_data if stream.eof else b""
    except error_type as error:
        if "memory" in str(error).lower():
            raise InvalidArgument(
                f"the {codec} input needs more than 128 MiB of memory to decompress",
                hint=f"decompress it with {codec}, and pipe the result to this command",
            ) from None
        raise DamagedArchive(
            f"the {codec} input is damaged ({error})",
            hint="get an intact copy, and check any records that were already sent",
        ) from None
    if not stream.eof:
        raise DamagedArchive(f"the {codec} input is cut off", hint="get the complete file")
