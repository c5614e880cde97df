"""Tests for the fallbacks of the Linux-only system calls."""

import errno
import fcntl
import os
import select

import pytest

from ringlog.storage import portable


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_wakeup_is_readable_from_set_until_clear_and_never_blocks(monkeypatch, has_eventfd):
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd")
    wakeup, poll = portable.Wakeup(), select.poll()
    poll.register(wakeup, select.POLLIN)
    wakeup.clear()
    wakeup.set()
    wakeup.set()
    assert poll.poll(0)
    wakeup.clear()
    assert not poll.poll(0)
    for _ in range(10_000):  # more than a pipe holds
        wakeup.set()
    wakeup.close()
    wakeup.close()
    assert wakeup.fileno() == -1


@pytest.mark.parametrize(
    ("code", "expected"),
    [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "failed"])],
)
def test_full_fsync_falls_back_only_if_it_is_unsupported(monkeypatch, code, expected):
    calls = []

    def full_fsync(_fd, _command):
        calls.append("full")
        if code:
            raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.delattr(os, "fdatasync")
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", full_fsync)
        patch.setattr(os, "fsync", lambda _fd: calls.append("fsync"))
        try:
            portable.flush_data(-1)
        except OSError:
            calls.append("failed")
    assert calls == expected
