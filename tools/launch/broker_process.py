"""One `ringlog broker` in a process of its own, which may be ended or killed and started again.

Owns the process, its log and its ready file. Must not know what the broker holds, nor of others
(`tools.launch.local_cluster`).

Invariants:
    BP1 Data, log and address are the same over all starts.
"""

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from ringlog.broker.config.sources import PREFIX
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.ports import HOST
from ringlog.tools.launch.signals import tie

START_DEADLINE_S = 90.0
STOP_DEADLINE_S = 30.0
SHOWN_LOG_LINES = 30
_POLL_S = 0.02
PROGRAM = (
    sys.executable,
    "-c",
    "import sys; from ringlog.tools.cli import main; sys.exit(main())",
)
"""Runs `ringlog` with the words behind it."""


class BrokerFailed(ProcessFailed):
    """A broker did not start, or did not end in order."""


class BrokerProcess:
    """One broker. Its data is in `folder`/`name`, beside that its log and its ready file."""

    def __init__(
        self,
        folder: Path,
        options: Sequence[str] = (),
        *,
        name: str = "broker",
        address: str = f"{HOST}:0",
        settings: Mapping[str, str] | None = None,
        program: Sequence[str] = PROGRAM,
    ) -> None:
        """Nothing is started yet.

        Args:
            folder: made if absent.
            options: behind those of the places.
            name: tells it from others in the folder.
            address: where it listens; with port 0 at a free one, and there again later.
            settings: by name of the environment (`RINGLOG_...`).
            program: what runs `ringlog`.
        """
        self.folder = folder
        self.name = name
        self.data = folder / name
        self.log_path = folder / f"{name}.log"
        """All it wrote to its two outputs, over all starts."""
        self.ready_path = folder / f"{name}.ready"
        """Exists while it serves."""
        self.address = address
        self.settings = settings or {}
        self._options = options
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None
        self._log_begin = 0
        """Byte of the log file at which this run's lines begin."""
        self._asked = False
        """Told to end: a second SIGTERM would end it at once, in no order."""

    @property
    def pid(self) -> int:
        """Its process id. It must have been started."""
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is there; a paused one is."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """How it ended by itself; None while it runs, or when it was stopped or killed here."""
        return None if self._process is None else self._process.poll()

    def words(self) -> list[str]:
        """What `ringlog` is given to run it."""
        return [
            *("broker", "--listen", self.address, "--data-dir", str(self.data)),
            *("--ready-file", str(self.ready_path), *self._options),
        ]

    def command_line(self) -> str:
        """What a person types to run it again."""
        return shlex.join(["ringlog", *self.words()])

    def start(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Run it until it serves. Raises BrokerFailed: it does not, and is no more."""
        self.spawn()
        try:
            self.wait_until_ready(deadline_s)
        except BaseException:  # an interrupt too: nobody else knows of it yet
            self.kill()
            raise

    def spawn(self) -> None:
        """Start the process and do not wait."""
        assert not self.is_running, f"{self.name} runs already"
        self.folder.mkdir(parents=True, exist_ok=True)
        self.ready_path.unlink(missing_ok=True)  # left by one that was killed
        kept = {name: text for name, text in os.environ.items() if not name.startswith(PREFIX)}
        self._asked = False
        with self.log_path.open("ab") as log:
            self._log_begin = log.tell()
            self._process = subprocess.Popen(
                [*self._program, *self.words()],
                env={**kept, **self.settings},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C in a terminal goes to the whole group: whoever started this ends it.
                start_new_session=True,
                preexec_fn=tie(),  # noqa: PLW1509 it takes no lock
            )

    def wait_until_ready(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Wait until it serves; from then on `address` is where.

        Raises:
            BrokerFailed: it ended, or it does not serve in time (it is killed then).
        """
        deadline = time.monotonic() + deadline_s
        while time.monotonic() < deadline:
            if self.ready_path.exists():  # whole as soon as it is there
                if self.address.endswith(":0"):
                    self.address = self.ready_path.read_text().strip()
                return
            if self.wait(_POLL_S):
                raise self.failed(f"ended with exit code {self.exit_code}")
        self.kill()
        raise self.failed(f"did not serve within {deadline_s:.0f} s")

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for its end; whether it has ended."""
        if self._process is None:
            return True
        try:
            self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        return True

    def signal(self, number: int) -> None:
        """Send a signal. No-op when it has ended."""
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def ask_to_stop(self) -> None:
        """Tell it to end in order (SIGTERM), and do not wait."""
        if not self._asked:
            self._asked = True
            self.signal(signal.SIGTERM)
            self.signal(signal.SIGCONT)

    def stop(self, deadline_s: float = STOP_DEADLINE_S) -> None:
        """End it in order (SIGTERM). No-op when it has been stopped or killed here.

        Raises:
            BrokerFailed: it did not end in time (it is killed then), or not with exit code 0.
        """
        self.ask_to_stop()
        in_time = self.wait(deadline_s)
        code = self.exit_code
        self.kill()
        if not in_time:
            raise self.failed(f"did not end within {deadline_s:.0f} s and was killed")
        if code:
            raise self.failed(f"ended with exit code {code}")

    def kill(self) -> None:
        """Kill it at once (SIGKILL) and wait for its end. No-op when it has ended."""
        self.signal(signal.SIGKILL)
        self.wait()
        self._process = None

    def log(self) -> str:
        """What it has written since its last start."""
        if not self.log_path.exists():
            return ""
        return self.log_path.read_bytes()[self._log_begin :].decode(errors="replace").rstrip("\n")

    def log_end(self) -> str:
        """The last lines of that."""
        return "\n".join(self.log().splitlines()[-SHOWN_LOG_LINES:])

    def failed(self, what: str) -> BrokerFailed:
        """The error that says so, with the end of the log."""
        who = self.name.replace("-", " ")
        return BrokerFailed(f"{who} {what}", hint=f"read {self.log_path}", log=self.log_end())
