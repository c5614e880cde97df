"""Processes that serve a yardstick.

Owns their start and their end. Must not know what they serve.

Invariants:
    YP1 They end with the block, however that ends; Ctrl-C, which a terminal sends to all of its
        processes, is not for them.
    YP2 They are watched as long as it runs (`watch`).
"""

import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing import resource_tracker
from pathlib import Path

from ringlog.tools.bench.watch import watched
from ringlog.tools.launch.signals import end_with, temporary_folder

_STDERR = 2


@contextmanager
def serving(serve: Callable[..., None], *arguments: Sequence[object]) -> Iterator[None]:
    """Run `serve` in a process of its own for each of `arguments`, as long as the block runs."""
    spawn = multiprocessing.get_context("spawn").Process
    with temporary_folder() as folder, ExitStack() as stack:
        # They inherit what is blocked here; a Ctrl-C that comes meanwhile is heard behind it.
        resource_tracker.ensure_running()  # its start, else with the first process, would unblock
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            for number, each in enumerate(arguments, 1):
                log = folder / f"{number}.log"
                log.touch()
                process = spawn(target=_logged, args=(os.getpid(), log, serve, *each), daemon=True)
                process.start()
                stack.callback(process.join)
                stack.callback(process.kill)
                assert process.pid is not None
                stack.enter_context(watched(f"server {number} of the raw loop", process.pid, log))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        yield


def _logged(parent: int, log: Path, serve: Callable[..., None], *arguments: object) -> None:
    end_with(parent)
    os.dup2(os.open(log, os.O_WRONLY), _STDERR)
    serve(*arguments)
