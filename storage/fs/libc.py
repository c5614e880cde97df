"""Calls of the C library that a Python may have been built without.

Owns finding them in the library that the process runs with. Must not know what they are used
for. What `os` offers was fixed where Python was built: conda's is built against glibc 2.17, and
has no `preadv2` on any machine.

Invariants:
    LC1 What is missing, `ctypes` included, is None and never an error.

Source: preadv2(2); RWF_NOWAIT is of linux/fs.h, the same on all architectures.
"""

import errno
import os
from collections.abc import Callable
from typing import Final

RWF_NOWAIT: Final = 8

Preadv = Callable[[int, list[memoryview], int, int], int]
"""As `os.preadv`: descriptor, buffers, position, flags."""


def function(name: str) -> Callable[..., int] | None:
    """The C function of this name, which gives an int (LC1)."""
    try:
        import ctypes

        return getattr(ctypes.CDLL(None, use_errno=True), name, None)
    except (ImportError, OSError):  # built without libffi; linked statically
        return None


def find_preadv2() -> Preadv | None:
    """What stands in for an `os.preadv` that takes no flags, for one buffer (LC1)."""
    # The first is glibc's name for positions of 64 bits; musl has no others.
    call = function("preadv64v2") or function("preadv2")
    if call is None:
        return None
    import ctypes

    iovec = ctypes.c_size_t * 2

    def preadv(fd: int, buffers: list[memoryview], position: int, flags: int) -> int:
        (view,) = buffers
        if not view:
            return 0  # it has no address
        where = iovec(ctypes.addressof(ctypes.c_char.from_buffer(view)), len(view))
        while (count := call(fd, where, 1, ctypes.c_int64(position), flags)) < 0:
            if (code := ctypes.get_errno()) != errno.EINTR:
                raise OSError(code, os.strerror(code))
        return count

    return preadv
