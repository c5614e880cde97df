"""The file calls of clients and commands that differ on Windows. Brokers do not run there.

Nothing else in `storage.fs` that calls the operating system is written for Windows.
"""

import errno
import io
import os
import pathlib
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ringlog.storage.errors import AccessRefused, FileMissing

if sys.platform != "win32":
    import fcntl

    from ringlog.storage.fs import local

_LOCKED_BYTE = 1 << 40
"""Windows' locks keep others from reading what they cover, so they cover a byte past the end."""
_FILE_TIME_OF_1970 = 116_444_736_000_000_000
"""Windows counts time in units of 100 ns since 1601."""


def read_secret_file(path: str | os.PathLike[str], *, limit_bytes: int) -> bytes:
    """Read a key file, as `local.read_secret_file` does. Windows' access lists are not checked."""
    if sys.platform != "win32":
        return local.read_secret_file(path, limit_bytes=limit_bytes)
    data = _read_start(path, limit_bytes + 1)
    if len(data) > limit_bytes:
        raise AccessRefused(
            f"{path} is longer than {limit_bytes} bytes", hint="check that this is the right file"
        )
    return data


def file_beside(path: str, name: str) -> str:
    """Return the path of the file `name` in the folder of `path`, or "" if there is none."""
    beside = pathlib.Path(path).with_name(name)
    return str(beside) if os.path.lexists(beside) else ""


def read_certificate_file(path: str) -> bytes:
    """Read a file that anyone may read. Raises StorageError."""
    if sys.platform != "win32":
        return local.read_certificate_file(path)
    return _read_start(path, -1)


def _read_start(path: str | os.PathLike[str], size_bytes: int) -> bytes:
    try:
        with pathlib.Path(path).open("rb") as stream:
            return stream.read(size_bytes)
    except OSError as error:
        kind = FileMissing if isinstance(error, FileNotFoundError) else AccessRefused
        raise kind(f"opening {path} failed: {error.strerror}", hint="check the path") from error


def read_at(descriptor: int, size_bytes: int, position: int) -> bytes:
    """Read without moving the file's position. On Windows, only one thread may use the file."""
    if sys.platform != "win32":
        return os.pread(descriptor, size_bytes, position)
    with _moved_to(descriptor, position):
        return os.read(descriptor, size_bytes)


@contextmanager
def _moved_to(descriptor: int, position: int) -> Iterator[None]:
    before = os.lseek(descriptor, 0, os.SEEK_CUR)
    os.lseek(descriptor, position, os.SEEK_SET)
    try:
        yield
    finally:
        os.lseek(descriptor, before, os.SEEK_SET)


def flush_path(path: str | os.PathLike[str]) -> None:
    """Make a file or a folder's names durable. Windows cannot open a folder, so that is skipped."""
    is_windows = sys.platform == "win32"
    if is_windows and pathlib.Path(path).is_dir():
        return
    # Windows flushes only through a descriptor that can write.
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def copy_owner_and_mode(status: os.stat_result, descriptor: int) -> None:
    """Give a new file these, if allowed. On Windows, it keeps the access list of its folder."""
    if sys.platform != "win32":
        with suppress(PermissionError):
            os.fchown(descriptor, status.st_uid, status.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode))


@contextmanager
def locked(descriptor: int) -> Iterator[None]:
    """Wait until no other process is in such a block for the same file."""
    if sys.platform != "win32":
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    else:
        import msvcrt

        with _moved_to(descriptor, _LOCKED_BYTE):
            while True:
                try:
                    msvcrt.locking(descriptor, msvcrt.LK_LOCK, 1)
                    break
                except OSError as error:
                    if error.errno != errno.EDEADLOCK:  # which means that ten seconds have passed
                        raise
        try:
            yield
        finally:
            with _moved_to(descriptor, _LOCKED_BYTE):
                msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)


def try_lock_folder(descriptor: int) -> bool:
    """Lock an open folder until it is closed. Return False if another process has the lock."""
    if sys.platform != "win32":  # which cannot open a folder
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError:
            pass  # NFS cannot lock a directory
    return True


def open_shared(path: str) -> io.FileIO:
    """Open a file for reading, and let others rename or delete it meanwhile, as rotation does."""
    if sys.platform != "win32":
        return io.FileIO(path)
    import _winapi

    return io.FileIO(path, opener=lambda *_: _open_shared(path, _winapi.GENERIC_READ))


def status_with_change_time(path: str) -> os.stat_result:
    """Return a file's status, with its last change as `st_ctime_ns`.

    On Windows, `os.stat` gives the time of creation there, which would hide a rewrite that keeps
    the size and the time of modification.
    """
    status = pathlib.Path(path).stat()
    if sys.platform != "win32":
        return status
    import ctypes
    import msvcrt

    basic_info = (ctypes.c_int64 * 5)()  # created, accessed, written, changed, attributes
    descriptor = _open_shared(path, 0)
    try:
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        get_info = ctypes.WinDLL("kernel32", use_last_error=True).GetFileInformationByHandleEx
        if not get_info(handle, 0, basic_info, ctypes.sizeof(basic_info)):
            raise ctypes.WinError(ctypes.get_last_error())
    finally:
        os.close(descriptor)
    fields = {name: getattr(status, name) for name in dir(status) if name.startswith("st_")}
    extras = {name: fields[name] for name in fields if "time" in name}
    if basic_info[3]:  # FAT keeps no such time
        extras["st_ctime_ns"] = (basic_info[3] - _FILE_TIME_OF_1970) * 100
    return os.stat_result(tuple(status), extras)


def _open_shared(path: str, access: int) -> int:
    if sys.platform != "win32":
        raise NotImplementedError
    import _winapi
    import msvcrt

    share_read_write_delete = 0x7
    try:
        handle = _winapi.CreateFile(
            path, access, share_read_write_delete, 0, _winapi.OPEN_EXISTING, 0, 0
        )
    except OSError as error:
        error.filename = path
        raise
    return msvcrt.open_osfhandle(handle, os.O_RDONLY | os.O_NOINHERIT)
