"""Run the user's `--fault` and `--heal` shell commands during a soak test.

Commands run one at a time, and the journal records each one with its exit status. When the `with`
block ends, no command is running and the last fault has been followed by the heal command, if there
is one.
"""

import itertools
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Self

from ringlog.tools.history.journal import Journal

COMMAND_TIMEOUT_S = 120.0
"""Seconds after which a command is killed, together with its process group."""

NOTIFY_AFTER_S = 1.0
"""Seconds to wait for a running command at the end before telling the user about the delay."""


@dataclass(frozen=True)
class Hooks:
    """The fault and heal shell commands and their timing, in seconds."""

    faults: Sequence[str]
    """Fault commands, run in rotation."""
    every_s: float
    heal: str = ""
    """Command that undoes a fault. It must be harmless when no fault is active."""
    heal_after_s: float = 0.0


class FaultInjector:
    """Injects faults from a thread during each `with` block: wait, fault, wait, heal, repeat."""

    def __init__(self, hooks: Hooks, journal: Journal, notify: Callable[[str], object]) -> None:
        """Set up without running anything. `notify` receives progress messages for the user."""
        self._hooks = hooks
        self._journal = journal
        self._notify = notify
        self._running = ""
        self._fault_cycle = itertools.cycle(hooks.faults)
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self.faults = 0
        """Number of fault commands started."""
        self.failed_faults = 0
        """Number of fault commands with a non-zero exit status."""
        self.failures: list[str] = []
        """Each failed fault or heal command, with its exit status."""

    def __enter__(self) -> Self:
        if self._hooks.faults:
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, name="soak-faults", daemon=True)
            self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(NOTIFY_AFTER_S)
            if self._thread.is_alive():
                self._notify(
                    f"waiting up to {COMMAND_TIMEOUT_S:.0f} s for this "
                    f"command to finish: {self._running}"
                )
            self._thread.join()

    def _run(self) -> None:
        is_healed = True
        while not self._stop.wait(self._hooks.every_s):
            self.faults += 1
            self.failed_faults += self._execute("fault", next(self._fault_cycle)) != 0
            is_healed = False
            if self._hooks.heal and not self._stop.wait(self._hooks.heal_after_s):
                self._execute("heal", self._hooks.heal)
                is_healed = True
        if self._hooks.heal and not is_healed:
            self._execute("heal", self._hooks.heal)

    def _execute(self, kind: str, command: str) -> int:
        self._journal.add("note", f"{kind}: {command}")
        self._running = command
        # The command comes from the user's own command line and is meant for a shell.
        process = subprocess.Popen(  # noqa: S602  see above
            command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            code = process.wait(COMMAND_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            code = process.wait()
        if code:
            self.failures.append(f"{command}: {_describe_exit(code)}")
        self._journal.add("note", f"{kind} ended: {_describe_exit(code)}")
        return code


def _describe_exit(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"
