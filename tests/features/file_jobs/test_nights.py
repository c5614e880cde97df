"""Over many nights, the same command stores each line that it finds exactly once."""

import gzip
import itertools
import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from ringlog.client.jobs.writer import JobWriter
from ringlog.tools.cli import main
from tests.features.file_jobs import histories
from tests.features.file_jobs.conftest import append
from tests.features.file_jobs.test_rotation import LOG
from tests.fixtures.seeds import seeds
from tests.fixtures.software import needs

OPTIONS = ("--files-are=logs", "--format=bytes")
MODES = (
    "create",
    "create,compress",
    "create,compress,delaycompress",
    "copytruncate",
    "copytruncate,compress",
    "create,dateext,compress,delaycompress",
    "nocreate,compress,olddir old,createolddir",
    "create,compress,extension .log",
    "copy",
)


class Nights:
    """Numbered lines, and the runs of a job, some of which are interrupted first."""

    def __init__(self, target, rng):
        logs = sorted(Path(os.environ.get("RINGLOG_TEST_LOGS", "none")).glob("*.log"))
        self._lines = enumerate(
            itertools.cycle(Path([*logs, os.__file__][0]).read_bytes().splitlines())
        )
        self._target = target
        self._rng = rng
        self._found = set()

    def lines(self, least=0):
        lines = itertools.islice(self._lines, self._rng.randint(least, 4))
        return b"".join(b"%06d %b\n" % line for line in lines)

    def run(self):
        for path in filter(Path.is_file, Path("in").rglob("*")):
            data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
            self._found.update(data.lstrip(b"\0").splitlines())
        if self._rng.random() < 0.3:
            self._run_until_commit(self._rng.randint(1, 4))
        self._target.job("in", *OPTIONS)

    def _run_until_commit(self, last):
        numbers = itertools.count(1)
        send = JobWriter._send

        def interrupted(*arguments):
            send(*arguments)
            if next(numbers) == last:
                raise KeyboardInterrupt

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("ringlog.client.jobs.writer.COMMIT_INTERVAL_MS", 0)
            patch.setattr(JobWriter, "_send", interrupted)
            target = self._target
            code = main(
                ["produce", target.topic, "in", *OPTIONS, "--job=nightly", "-b", target.address]
            )
        assert code in {0, 130}

    def check(self):
        self.run()
        stored = [record.value for record in self._target.records()]
        assert sorted(stored) == sorted(self._found)
        return stored


@needs("logrotate")
@pytest.mark.parametrize("count", [8, pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.parametrize("mode", MODES)
def test_logrotate(target, mode, count):
    rng = random.Random(mode)
    nights = Nights(target, rng)
    LOG.parent.mkdir(mode=0o700)
    Path("conf").touch(mode=0o600)
    writer = LOG.open("wb", buffering=0)  # without O_APPEND, so a truncation leaves NULs
    for night in range(count):
        writer.write(nights.lines(least=1))
        if night % 10 not in {2, 3, 4, 5} and rng.random() < 0.9:
            nights.run()
        writer.write(nights.lines())
        settings = "\n".join(["rotate 3", f"dateformat -202403{night + 1:02}", *mode.split(",")])
        Path("conf").write_text(f'"{LOG.absolute()}" {{\n{settings}\n}}\n')
        subprocess.run(["logrotate", "--force", "--state=state", "conf"], check=True)
        if "copy" not in mode:
            writer.write(nights.lines())  # it has not heard of the rotation yet
            writer.close()
            writer = LOG.open("ab", buffering=0)
    writer.close()
    stored = nights.check()
    assert stored == sorted(stored)


@needs("logrotate")
@pytest.mark.parametrize("mode", ["rotate 1", "rotate 2", "rotate 3,compress,delaycompress"])
def test_numbered_copies_of_a_truncated_log_that_repeats_itself(target, mode):
    LOG.parent.mkdir(mode=0o700)
    settings = "\n".join(["copytruncate", *mode.split(",")])
    Path("conf").touch(mode=0o600)
    Path("conf").write_text(f'"{LOG.absolute()}" {{\n{settings}\n}}\n')
    expected = []
    for count in (1, 2, 3, 3, 3, 3, 2, 4):
        time.sleep(0.02)  # the times of files advance in ticks
        append(LOG, "".join(f"{n}\n" for n in range(count)))
        expected += range(count)
        target.job("in", "--files-are=truncated-logs")
        assert target.values() == expected
        subprocess.run(["logrotate", "--force", "--state=state", "conf"], check=True)


def rotate(log, rng):
    older = {path: int(path.name.split(".")[2]) for path in log.parent.glob(f"{log.name}.*")}
    for path in sorted(older, key=older.get, reverse=True):
        if older[path] > 3:
            path.unlink()
        else:
            path.rename(f"{log}.{older[path] + 1}{'.gz' * (path.suffix == '.gz')}")
    if rng.random() < 0.5:
        log.rename(f"{log}.1")
    else:
        shutil.copy(log, f"{log}.1")
    log.write_bytes(b"")


@seeds(0, 1)
def test_appends_renames_copies_and_compression(target, seed):
    rng = random.Random(seed)
    nights = Nights(target, rng)
    logs = [append(Path("in", name), nights.lines()) for name in ("app.log", "web.log")]
    other = append(Path("in/other"), nights.lines())
    for step in range(100):
        time.sleep(0.005)  # the times of files advance in ticks
        rotated = sorted(Path("in").glob("*.log.?"))
        match rng.choices(
            ["append", "rotate", "rename", "gzip", "copy", "run"], [8, 3, 1, 3, 1, 3]
        ):
            case ["append"]:
                append(rng.choice([*logs, other]), nights.lines(least=1))
            case ["rotate"]:
                rotate(rng.choice(logs), rng)
            case ["rename"]:
                nights.run()
                other = other.rename(f"in/other{step}")
                nights.run()
            case ["gzip"] if rotated:
                path = rng.choice(rotated)
                Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes()))
                if rng.random() < 0.7:
                    path.unlink()
            case ["copy"]:
                copy = rng.choice([shutil.copy, shutil.copy2])
                shutil.copytree(Path("in").rename("before"), "in", copy_function=copy)
                shutil.rmtree("before")
            case ["run"]:
                nights.run()
    nights.check()


@seeds(0, 1, 2)
@pytest.mark.parametrize("kind", ["deliveries", "logs"])
def test_files_of_a_given_kind_are_sent_exactly(target, kind, seed):
    expected = []
    for arguments, lines in getattr(histories, kind)(random.Random(seed)):
        assert "warning" not in target.job(*arguments, "--files-are", kind)
        expected += lines
    assert target.values() == expected
