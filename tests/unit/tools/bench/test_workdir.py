"""Tests of benchmarks on a disk that is too small or fills up."""

import errno
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from ringlog.client.errors import RinglogError
from ringlog.tools.bench import watch, workdir
from ringlog.tools.bench.watch import abort_handler
from ringlog.tools.cli.bench import command
from ringlog.tools.cli.exits import one_line
from ringlog.tools.launch.errors import ProcessFailed


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    usage = SimpleNamespace(free=workdir.RESERVED_BYTES + 1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return usage


@pytest.mark.parametrize("name", sorted(command.commands.keys() - {"report"}))
def test_every_benchmark_checks_free_space_before_writing(
    name: str, disk: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(workdir, "temporary_directory")
    if name in {"idle", "latency"}:  # these write almost nothing
        disk.free = workdir.RESERVED_BYTES - 1
    options = ["--data-dir", str(tmp_path)]
    if any("--records" in one.opts for one in command.commands[name].params):
        options.append("--records=2000")  # some make their records first, to learn their size
    error = CliRunner().invoke(command.commands[name], options).exception
    assert isinstance(error, RinglogError)
    assert f"{tmp_path} has 541 MB free, and the run needs at least" in error.cause
    assert "--data-dir" in error.hint


def test_run_is_aborted_when_the_disk_fills_up(disk: SimpleNamespace, tmp_path: Path) -> None:
    given_up = threading.Event()

    def run() -> None:
        with abort_handler(lambda _: given_up.set()), workdir.working_directory(tmp_path, 1000):
            disk.free -= 1001
            given_up.wait(10)
            raise AssertionError("secondary error")

    with pytest.raises(ProcessFailed, match=f"{tmp_path} has filled") as failure:
        run()
    assert given_up.is_set()
    assert "--data-dir" in failure.value.hint
    assert not list(tmp_path.iterdir())


def test_enospc_between_checks_is_reported_as_a_full_disk(
    disk: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert workdir.CHECK_INTERVAL_S < watch.GRACE_S
    monkeypatch.setattr(watch, "GRACE_S", 30)  # long enough for a busy machine

    def run() -> None:
        with workdir.working_directory(tmp_path):
            disk.free = 0
            raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(ProcessFailed) as failure:
        run()
    line = one_line(failure.value)
    assert f"{tmp_path} has filled" in line
    assert "--data-dir" in line
