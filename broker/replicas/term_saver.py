"""Group commit of `raft-state` for the partitions that have a single replica.

After a restart, each of them begins a new term with its first write. One at a time, that costs two
flushes for each partition. Saves that arrive during one round are therefore done in the next, with
two flushes of the whole file system.

- A save is reported only once it is durable, exactly as if it had been made alone.
- Such a flush also waits for other programs' data. So a few saves are still made one by one, and so
  are all those of replicated partitions, whose elections wait for them.
- If a round cannot be flushed together, or fails, each save is repeated alone and gets its own
  result. Only an error that stops the broker is not followed by another attempt.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from ringlog.broker.runtime.interface import Runtime
from ringlog.storage.errors import AccessRefused, LogDirFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.raft_state import RaftState, save_raft_state, save_raft_states_together

MIN_TOGETHER: Final = 32
MAX_TOGETHER: Final = 512


class Save(NamedTuple):
    """A request to replace one partition's `raft-state`."""

    directory: Directory
    state: RaftState
    seed: int
    on_done: Callable[[Exception | None], None]

    def run_alone(self, runtime: Runtime, then: Callable[[], None] = lambda: None) -> None:
        """Write and flush the file on a worker, then call `on_done` and `then`."""

        def saved(_none: None, error: Exception | None) -> None:
            try:
                self.on_done(error)
            finally:
                then()

        runtime.run(partial(save_raft_state, self.directory, self.state, seed=self.seed), saved)


class TermSaver:
    """Runs one round of saves at a time. Reactor thread only."""

    def __init__(self, runtime: Runtime, root: Directory) -> None:
        self._runtime = runtime
        self._root = root
        self._waiting: deque[Save] = deque()
        self._running = 0
        """The number of worker jobs of the current round that have not ended."""

    def add(self, save: Save) -> None:
        """Queue a save. A partition must have at most one that has not been reported."""
        self._waiting.append(save)
        self._begin_round()

    def _begin_round(self) -> None:
        if self._running or not self._waiting:
            return
        saves = [self._waiting.popleft() for _ in range(min(len(self._waiting), MAX_TOGETHER))]
        if len(saves) < MIN_TOGETHER:
            self._run_alone(saves)
            return
        self._running = 1
        states = [(save.directory, save.state, save.seed) for save in saves]
        self._runtime.run(
            partial(save_raft_states_together, self._root, states), partial(self._ended, saves)
        )

    def _ended(self, saves: list[Save], is_saved: object, error: Exception | None) -> None:
        is_fatal = isinstance(error, LogDirFailed) and not isinstance(error, AccessRefused)
        if is_saved or is_fatal:
            for save in saves:
                save.on_done(error)
        else:
            self._run_alone(saves)
        self._end_job()

    def _run_alone(self, saves: list[Save]) -> None:
        self._running += len(saves)
        for save in saves:
            save.run_alone(self._runtime, self._end_job)

    def _end_job(self) -> None:
        self._running -= 1
        self._begin_round()
