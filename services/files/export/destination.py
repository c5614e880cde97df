"""Where `ringlog export` writes a file's bytes: to a file that appears whole, or to a pipe."""

import gzip
import io
import os
import secrets
import sys
from collections.abc import Iterator
from compression import zstd
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, cast

from ringlog.client.errors import ClientError, InvalidArgument, RinglogError
from ringlog.storage.fs.cross_platform import flush_path

STANDARD_OUTPUT = "-"
COMPRESSORS = (".gz", ".bz2", ".xz", ".zst")


@contextmanager
def opened(place: str, *, overwrite: bool) -> Iterator[BinaryIO]:
    """Yield the stream for a file, which its suffix may compress."""
    if place == STANDARD_OUTPUT:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    path = Path(place)
    with ExitStack() as stack:
        out = stack.enter_context(_complete_file(path, overwrite=overwrite))
        if (suffix := path.suffix.lower()) in COMPRESSORS:
            out = cast("BinaryIO", stack.enter_context(_compressing(out, suffix)))
        yield out


def _compressing(out: BinaryIO, suffix: str) -> io.BufferedIOBase:
    """Wrap a stream. Some builds of Python lack bz2 or lzma, so those are imported late."""
    if suffix == ".bz2":
        import bz2

        return bz2.BZ2File(out, "wb")
    if suffix == ".xz":
        import lzma

        return lzma.LZMAFile(out, "wb")
    if suffix == ".zst":
        return zstd.ZstdFile(out, "wb")
    return gzip.GzipFile("", "wb", 6, out)  # without a name, it would store the hidden file's


@contextmanager
def _complete_file(path: Path, *, overwrite: bool) -> Iterator[BinaryIO]:
    """Yield a hidden file that becomes `path` if the block succeeds, and is deleted otherwise."""
    exists = RinglogError(f"{path} exists", hint="choose another name, or add --overwrite")
    if os.path.lexists(path) and not overwrite:
        raise exists
    if path.exists() and not path.is_file():
        raise InvalidArgument(f"{path} is not a regular file", hint="choose another name")
    target = path.resolve()
    partial = target.with_name(f".ringlog-export-{secrets.token_hex(4)}.partial")
    try:
        with partial.open("xb") as out:
            if target.exists():
                partial.chmod(target.stat().st_mode & 0o777)  # a private file stays private
            yield out
            out.flush()
            os.fsync(out.fileno())
        if overwrite:
            partial.replace(target)
        elif not _add_name(partial, target):
            raise exists
    except OSError as error:
        if isinstance(error, RinglogError):
            raise
        hint = "check that its folder exists, is writable and has space"
        if isinstance(error, PermissionError) and error.filename2 is not None and overwrite:
            hint = "check that you may replace it, and on Windows that no program has it open"
        raise ClientError(f"cannot write {path}: {error.strerror or error}", hint=hint) from error
    finally:
        with suppress(OSError):
            partial.unlink()
    with suppress(OSError):  # not every system can open or flush a folder
        flush_path(target.parent)


def _add_name(partial: Path, target: Path) -> bool:
    """Publish the file, unless another program has taken its name during the export."""
    try:
        target.hardlink_to(partial)
    except OSError:
        if os.path.lexists(target):
            return False
        partial.rename(target)  # the file system has no hard links
    return True
