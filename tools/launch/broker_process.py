"""Run `ringlog broker` as a child process that can be stopped, killed and restarted.

The data directory, log file and listen address stay the same across restarts. For several brokers,
see `local_cluster`.
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ringlog.broker.config.sources import PREFIX
from ringlog.client.clock import monotonic
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.exits import wait_for_exit
from ringlog.tools.launch.ports import HOST
from ringlog.tools.launch.signals import child_preexec_fn

START_DEADLINE_S = 90.0
STOP_DEADLINE_S = 30.0
SHOWN_LOG_LINES = 30
_POLL_S = 0.02
PROGRAM = (
    sys.executable,
    "-c",
    "import sys; from ringlog.tools.cli import main; sys.exit(main())",
)
"""Command prefix that runs `ringlog` with the current interpreter."""


class BrokerFailed(ProcessFailed):
    """A broker failed to start or did not shut down cleanly."""


class BrokerProcess:
    """A broker process. Its data is in `folder/name`, next to its log file and ready file."""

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
        """Configure the broker without starting it.

        Args:
            folder: Parent directory of the broker's files. Created if missing.
            options: Extra arguments for `ringlog broker`.
            name: Base name of the broker's files, unique within `folder`.
            address: Listen address. Port 0 picks a free port, which restarts then reuse.
            settings: Broker settings as environment variables (`RINGLOG_...`).
            program: Command prefix that runs `ringlog`.
        """
        self.folder = folder
        self.name = name
        self.data = folder / name
        self.log_path = folder / f"{name}.log"
        """File that collects the broker's stdout and stderr across all restarts."""
        self.ready_path = folder / f"{name}.ready"
        """File that exists while the broker is serving."""
        self.address = address
        self.settings = settings or {}
        self._options = options
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start_byte = 0
        """Byte position in the log file where the current run's output starts."""
        self._stop_requested = False
        """True once SIGTERM was sent. A second SIGTERM would abort the clean shutdown."""

    @property
    def pid(self) -> int:
        """The process id. The broker must have been started."""
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """True if the process is alive, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process runs and after `stop` or `kill`."""
        return None if self._process is None else self._process.poll()

    def words(self) -> list[str]:
        """Return the arguments that `ringlog` needs to run this broker."""
        return [
            *("broker", "--listen", self.address, "--data-dir", str(self.data)),
            *("--ready-file", str(self.ready_path), *self._options),
        ]

    def command_line(self) -> str:
        """Return the shell command that starts this broker manually."""
        return shlex.join(["ringlog", *self.words()])

    def start(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Start the broker and wait until it is ready.

        Raises:
            BrokerFailed: The broker did not become ready. Its process is no longer running.
        """
        self.spawn()
        try:
            self.wait_until_ready(deadline_s)
        except BaseException:  # includes KeyboardInterrupt, which would leak the process
            self.kill()
            raise

    def spawn(self) -> None:
        """Start the process without waiting for the broker to become ready."""
        assert not self.is_running, f"{self.name} is already running"
        self.folder.mkdir(parents=True, exist_ok=True)
        self.ready_path.unlink(missing_ok=True)  # a killed broker leaves its ready file
        kept = {name: text for name, text in os.environ.items() if not name.startswith(PREFIX)}
        # A local cluster starts as a whole, so a new broker need not wait for older ones.
        kept[f"{PREFIX}ZOOKEEPER_JOIN_WAIT_MS"] = "0"
        self._stop_requested = False
        with self.log_path.open("ab") as log:
            self._log_start_byte = log.tell()
            self._process = subprocess.Popen(
                [*self._program, *self.words()],
                env={**kept, **self.settings},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Keep the terminal's Ctrl-C away from the child, so that the parent can stop it.
                start_new_session=True,
                preexec_fn=child_preexec_fn(),  # noqa: PLW1509 the function takes no locks
            )

    def wait_until_ready(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Wait until the broker is ready, and replace port 0 in `address` with the real port.

        Raises:
            BrokerFailed: The broker exited, or it missed the deadline and was killed.
        """
        deadline = monotonic() + deadline_s
        while monotonic() < deadline:
            if self.ready_path.exists():  # the broker writes this file atomically
                if self.address.endswith(":0"):
                    self.address = self.ready_path.read_text().strip()
                return
            if self.wait(_POLL_S):
                raise self.failed(f"exited with code {self.exit_code}")
        self.kill()
        raise self.failed(f"was not ready within {deadline_s:.0f} s")

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the process to exit. Return False on timeout."""
        if self._process is None:
            return True
        return wait_for_exit(self._process, timeout_s)

    def signal(self, number: int) -> None:
        """Send a signal to the process, unless it has exited."""
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def ask_to_stop(self) -> None:
        """Request a clean shutdown with SIGTERM, without waiting for it."""
        if not self._stop_requested:
            self._stop_requested = True
            self.signal(signal.SIGTERM)
            self.signal(signal.SIGCONT)

    def stop(self, deadline_s: float = STOP_DEADLINE_S) -> None:
        """Shut the broker down with SIGTERM. Do nothing if it was already stopped or killed.

        Raises:
            BrokerFailed: The exit code was not 0, or the broker missed the deadline and was killed.
        """
        self.ask_to_stop()
        in_time = self.wait(deadline_s)
        code = self.exit_code
        self.kill()
        if not in_time:
            raise self.failed(f"did not stop within {deadline_s:.0f} s and was killed")
        if code:
            raise self.failed(f"exited with code {code}")

    def kill(self) -> None:
        """Send SIGKILL if the process is running, and wait for it to exit."""
        self.signal(signal.SIGKILL)
        self.wait()
        self._process = None

    def log(self) -> str:
        """Return the broker's output since its last start."""
        if not self.log_path.exists():
            return ""
        return (
            self.log_path.read_bytes()[self._log_start_byte :].decode(errors="replace").rstrip("\n")
        )

    def log_end(self) -> str:
        """Return the last lines of the broker's output since its last start."""
        return "\n".join(self.log().splitlines()[-SHOWN_LOG_LINES:])

    def failed(self, what: str) -> BrokerFailed:
        """Build an error that names this broker, says `what` happened and includes the log tail."""
        who = self.name.replace("-", " ")
        return BrokerFailed(f"{who} {what}", hint=f"read {self.log_path}", log=self.log_end())
