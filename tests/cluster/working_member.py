"""A program that runs one group member, and the class with which tests control it.

    python working_member.py FILE TOPIC GROUP SESSION_MS ADDRESS...

The program joins the group after reading a line from standard input. For each record, it appends
`partition offset attempt monotonic-ns` to FILE and then acks the record. FILE therefore lists every
processed record, even if the process is killed.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple, NoReturn

from ringlog.client import Consumer

END_S = 60.0


class ProcessedRecord(NamedTuple):
    """A record that was processed."""

    partition: int
    offset: int
    attempt: int
    at_ns: int
    """The processing time, on the monotonic clock that all processes share."""


class Worker:
    """A member process. It starts at once, but joins the group only when `join` is called."""

    def __init__(
        self, path: Path, topic: str, group_id: str, addresses: list[str], *, session_ms: int
    ) -> None:
        self._path = path
        self._process = subprocess.Popen(
            [sys.executable, __file__, str(path), topic, group_id, str(session_ms)] + addresses,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def join(self) -> None:
        """Wait until the process is ready and ask it to join. The join itself is not awaited."""
        assert self._process.stdout is not None
        assert self._process.stdin is not None
        assert self._process.stdout.readline() == b"ready\n", "it ended before"
        self._process.stdin.write(b"join\n")
        self._process.stdin.flush()

    @property
    def is_running(self) -> bool:
        """True until the process has exited."""
        return self._process.poll() is None

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self._process.kill()
        self._process.communicate()

    def stop(self) -> None:
        """Make the member leave the group cleanly, and wait for the process to exit."""
        self._process.send_signal(signal.SIGTERM)
        self._process.communicate(timeout=END_S)
        assert self._process.returncode == 0

    def pause(self) -> None:
        """Pause the process with SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the paused process."""
        self._process.send_signal(signal.SIGCONT)

    def processed(self) -> list[ProcessedRecord]:
        """Return the records processed so far."""
        if not self._path.exists():
            return []
        return [
            ProcessedRecord(*map(int, line.split())) for line in self._path.read_text().splitlines()
        ]


def _leave(_number: int, _frame: object) -> NoReturn:
    raise SystemExit(0)


def main(path: str, topic: str, group_id: str, session_ms: str, *addresses: str) -> None:
    """Join the group when asked to, and process records until SIGTERM."""
    signal.signal(signal.SIGTERM, _leave)
    done = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    sys.stdin.readline()
    with Consumer(
        topic,
        group_id=group_id,
        bootstrap_servers=addresses,
        retry_backoff_ms=50,
        session_timeout_ms=int(session_ms),
    ) as consumer:
        for record in consumer:
            row = (record.partition, record.offset, record.attempt, time.monotonic_ns())
            os.write(done, b"%d %d %d %d\n" % row)
            consumer.ack(record)


if __name__ == "__main__":
    main(*sys.argv[1:])
