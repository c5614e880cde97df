"""Non-blocking reads on a Python that was built without preadv2."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.storage.fs import libc

AS_CONDA = """
import os, sys
vars(os).pop("RWF_NOWAIT", None)
def preadv(*_): raise NotImplementedError("preadv2: flags unavailable on this platform")
os.preadv = preadv
if sys.argv[2] == "no ctypes": sys.modules["_ctypes"] = None
from ringlog.storage.fs.local import RealDirectory
file = RealDirectory(sys.argv[1]).open("a")
print(file.pread_cached(9, 1), file.pread_once(9, 1))
"""


@pytest.mark.parametrize(("build", "cached"), [("conda", b"bc"), ("no ctypes", None)])
def test_cached_reads_work_without_os_rwf_nowait(
    tmp_path: Path, build: str, cached: bytes | None
) -> None:
    (tmp_path / "a").write_bytes(b"abc")
    command = [sys.executable, "-c", AS_CONDA, str(tmp_path), build]
    assert subprocess.check_output(command, text=True) == f"{cached!r} b'bc'\n"


def test_ctypes_preadv_passes_large_positions_flags_and_errors(tmp_path: Path) -> None:
    preadv = libc.find_preadv2()
    assert preadv is not None
    assert getattr(os, "RWF_NOWAIT", 8) == libc.RWF_NOWAIT
    buffer = bytearray(b"....")
    with (tmp_path / "a").open("w+b") as file, memoryview(buffer) as view:
        os.pwrite(file.fileno(), b"abc", 5 << 30)
        assert preadv(file.fileno(), [view[1:3]], 5 << 30, 0) == 2
        assert preadv(file.fileno(), [view[:0]], 0, 0) == 0
        with pytest.raises(OSError) as refused:
            preadv(file.fileno(), [view], 0, 1 << 30)  # an unknown flag
    assert (bytes(buffer), refused.value.errno) == (b".ab.", errno.EOPNOTSUPP)


def test_missing_c_function_returns_none() -> None:
    assert libc.function("no_such_function") is None
