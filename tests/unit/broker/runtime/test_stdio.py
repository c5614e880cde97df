"""Tests that output never blocks the writer and is buffered in bounded memory."""

import contextlib
import errno
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO
from unittest import mock

import pytest

from ringlog.broker.runtime import stdio
from ringlog.broker.runtime.stdio import BackgroundWriter

TIMEOUT_S = 20


@contextlib.contextmanager
def full_pipe() -> Iterator[tuple[TextIO, TextIO]]:
    """Return both ends of a pipe that has been filled with newlines."""
    out, into = os.pipe()
    with os.fdopen(out) as reader, os.fdopen(into, "w") as writer:
        os.set_blocking(into, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(into, b"\n" * 4096)
        os.set_blocking(into, True)
        yield reader, writer


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.own_process
def test_oldest_lines_are_dropped_and_replaced_by_a_count(
    monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    monkeypatch.setattr(stdio, "MAX_BYTES", 1000)
    with full_pipe() as (reader, writer):
        os.set_blocking(writer.fileno(), is_blocking)
        outlet = BackgroundWriter(writer)
        for number in range(1000):
            outlet.write(f"{number}\n")
        outlet.flush()
        assert not outlet.wait(0.01)
        due, read, line = 0, 0, ""
        while due < 1000:
            line = reader.readline().strip()
            if lost := re.search(r"(\d+) log lines were dropped", line):
                due += int(lost[1])
            elif line:
                assert int(line) == due
                due, read = due + 1, read + 1
        assert (line, read < 100, outlet.wait(TIMEOUT_S)) == ("999", True, True)


@pytest.mark.own_process
def test_lines_lost_to_a_full_disk_are_reported_when_writing_resumes(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w", encoding="ascii") as file:
        outlet = BackgroundWriter(file)
        with mock.patch("os.write", side_effect=OSError(errno.ENOSPC, "full")):
            for text in ("a\nb\n", "c\n"):
                outlet.write(text)
                assert outlet.wait(TIMEOUT_S)
        for text in ("é\n", "f\n"):
            outlet.write(text)
            assert outlet.wait(TIMEOUT_S)
    assert (tmp_path / "log").read_text() == "ringlog broker: 3 log lines were dropped\n\\xe9\nf\n"


def program(text: str) -> list[str]:
    begin = "import sys; from ringlog.broker.runtime import stdio; stdio.install()\n"
    return [sys.executable, "-c", begin + text]


def test_shared_file_gets_both_streams_in_order_up_to_exit() -> None:
    text = """
import os, time
os.write = lambda *given, write=os.write: time.sleep(0.01) or write(*given)
for number in range(100): print(number, file=(sys.stdout, sys.stderr)[number % 2])
1 / 0"""
    done = subprocess.run(
        program(text), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    lines = done.stdout.splitlines()
    assert lines[:100] == [str(number) for number in range(100)]
    assert lines[-1].startswith("ZeroDivisionError")


def test_unread_stream_blocks_neither_the_other_stream_nor_exit() -> None:
    text = "import logging; logging.error('unread'); print('read'); sys.exit(7)"
    with full_pipe() as (_, unread):
        done = subprocess.run(
            program(text), stdout=subprocess.PIPE, stderr=unread, timeout=TIMEOUT_S, check=False
        )
    assert (done.returncode, done.stdout) == (7, b"read\n")
