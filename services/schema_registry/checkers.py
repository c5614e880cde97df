"""Runs the checks of schemas in child processes, which have limits on time and memory.

A small schema can keep a parser or a comparison busy for hours, and a thread cannot be stopped.
No check runs under the store's lock either. An operation asks `Results` for what it needs, and is
abandoned with `NotChecked` if that is missing. The server then runs the check and starts the
operation again, on the latest state. So a verdict is never used for versions that have changed.
"""

import atexit
import hashlib
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal

import msgspec

from ringlog.services.schema_registry.errors import ApiError, Code
from ringlog.services.schema_registry.state import Reference, SchemaType

PROCESSES = 2
MAX_BYTES = 256 << 10
MAX_CPU_S = 5
MAX_MEMORY_BYTES = 256 << 20
CACHE_BYTES = 32 << 20


class Source(msgspec.Struct, frozen=True):
    """A schema with all that it refers to."""

    type: SchemaType
    text: str
    references: tuple[Reference, ...]
    imports: tuple[tuple[str, str], ...]
    """Names and texts, each after those that it refers to itself."""


class Job(msgspec.Struct, frozen=True):
    """One check. `compare` asks whether `source` reads the data of `writer`."""

    action: Literal["parse", "compare", "as_text", "serialize"]
    source: Source
    writer: Source | None = None


class Result(msgspec.Struct, frozen=True):
    """What a job has found."""

    error: str = ""
    """Why the job could not be done."""
    text: str = ""
    problems: tuple[str, ...] = ()
    """Incompatibilities, or for `parse` the flaws that other registries tolerate."""
    digest: bytes = b""
    """Equal for all spellings of a schema."""
    spelling_digest: bytes = b""
    """The digest of this spelling, by which a stored schema may be identified."""


class NotChecked(Exception):
    """An operation needs the results of these jobs."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        super().__init__()
        self.jobs = jobs


class Results:
    """The results that one request has. They stay, even if the shared cache drops them."""

    def __init__(self) -> None:
        self._found: dict[Job, Result] = {}

    def of(self, *jobs: Job) -> list[Result]:
        """Return each job's result without waiting, or raise NotChecked."""
        for job in jobs:
            if job not in self._found and (cached := _checkers.cached(job)) is not None:
                self._found[job] = cached
        if missing := [job for job in jobs if job not in self._found]:
            raise NotChecked(missing)
        return [self._found[job] for job in jobs]

    def compute(self, job: Job) -> None:
        """Run a job. This blocks, and callers must keep to `PROCESSES` calls at a time."""
        self._found[job] = _checkers.cached(job) or _checkers.run(job)


class _Checkers:
    """The idle processes and the latest results. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: list[subprocess.Popen[bytes]] = []
        self._cache: dict[bytes, bytes] = {}
        self._cached_bytes = 0

    def cached(self, job: Job) -> Result | None:
        line = self._cache.get(_key(job))
        return None if line is None else msgspec.json.decode(line, type=Result)

    def run(self, job: Job) -> Result:
        process = self._take()
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(BrokenPipeError):
            process.stdin.write(msgspec.json.encode(job) + b"\n")
            process.stdin.flush()
        line = process.stdout.readline()
        if line.endswith(b"\n"):
            self._idle.append(process)
        elif -_end(process) in {signal.SIGPROF, signal.SIGABRT, signal.SIGSEGV}:
            limits = f"{MAX_CPU_S} s of CPU or {MAX_MEMORY_BYTES >> 20} MiB"
            line = msgspec.json.encode(Result(f"checking it takes more than {limits}; simplify it"))
        else:
            text = (
                "The process that checks schemas has ended; try again, and see the registry's log"
            )
            raise ApiError(Code.STORE_FAILED, text)
        with self._lock:
            self._cached_bytes += len(line) - len(self._cache.get(_key(job), b""))
            self._cache[_key(job)] = line
            while self._cached_bytes > CACHE_BYTES:
                self._cached_bytes -= len(self._cache.pop(next(iter(self._cache))))
        return msgspec.json.decode(line, type=Result)

    def _take(self) -> subprocess.Popen[bytes]:
        with self._lock:
            while self._idle:
                process = self._idle.pop()
                if process.poll() is None:
                    return process
                _end(process)
        # It exits when its input closes, and in a session of its own it does not get Ctrl-C.
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "ringlog.services.schema_registry.checks"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def close(self) -> None:
        while self._idle:
            process = self._idle.pop()
            process.kill()
            _end(process)


def _key(job: Job) -> bytes:
    return hashlib.sha256(msgspec.json.encode(job)).digest()


def _end(process: subprocess.Popen[bytes]) -> int:
    process.communicate()
    return process.returncode


_checkers = _Checkers()
atexit.register(_checkers.close)
