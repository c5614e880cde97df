"""Commands of the user that trouble the cluster while records flow.

Owns when they run, and that none outlives the run. Must not know what they do.

Invariants:
    SH1 One command runs at a time, and each is in the journal with how it ended.
    SH2 Behind the `with` no command runs, and `heal` was the last, if anything was begun.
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

LONGEST_S = 120.0
"""A command that has not ended then is killed, with all that it started."""

QUIET_S = 1.0
"""So long the end of one is waited for without a word."""


@dataclass(frozen=True)
class Hooks:
    """What to run, through the shell. Times in seconds."""

    faults: Sequence[str]
    """In turns."""
    every_s: float
    heal: str = ""
    """Undoes a fault, and is harmless without one."""
    heal_after_s: float = 0.0


class Troubler:
    """Runs hooks inside each `with`, on a thread: wait, fault, wait, heal, and again."""

    def __init__(self, hooks: Hooks, journal: Journal, tell: Callable[[str], object]) -> None:
        """Nothing runs yet. `tell` gets a line for people when the end has to wait."""
        self._hooks = hooks
        self._journal = journal
        self._tell = tell
        self._running = ""
        self._turns = itertools.cycle(hooks.faults)
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self.faults = 0
        """How many were begun."""
        self.failed_faults = 0
        """How many of them did not end with 0."""
        self.failures: list[str] = []
        """Commands that did not end with 0, and how they ended."""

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
            self._thread.join(QUIET_S)
            if self._thread.is_alive():
                self._tell(f"waiting, {LONGEST_S:.0f} s at most, for the end of: {self._running}")
            self._thread.join()

    def _run(self) -> None:
        is_healed = True
        while not self._stop.wait(self._hooks.every_s):
            self.faults += 1
            self.failed_faults += self._execute("fault", next(self._turns)) != 0
            is_healed = False
            if self._hooks.heal and not self._stop.wait(self._hooks.heal_after_s):
                self._execute("heal", self._hooks.heal)
                is_healed = True
        if self._hooks.heal and not is_healed:
            self._execute("heal", self._hooks.heal)

    def _execute(self, kind: str, command: str) -> int:
        self._journal.add("note", f"{kind}: {command}")
        self._running = command
        # The shell is what the user asked for: the command is theirs, as typed.
        process = subprocess.Popen(  # noqa: S602  see above
            command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            code = process.wait(LONGEST_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            code = process.wait()
        if code:
            self.failures.append(f"{command}: {_ended(code)}")
        self._journal.add("note", f"{kind} ended: {_ended(code)}")
        return code


def _ended(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"
