"""Run the servers of the benchmark baselines (the "raw loops"), or other functions, as processes.

The processes ignore Ctrl-C and are killed when the `with` block ends. If one exits early, the
benchmark fails.
"""

import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing import resource_tracker
from pathlib import Path

from ringlog.tools.bench.watch import watched
from ringlog.tools.launch.signals import die_with_parent, temporary_directory

_STDERR = 2


@contextmanager
def serving(
    serve: Callable[..., None], *arguments: Sequence[object], name: str = ""
) -> Iterator[None]:
    """Run `serve(*args)` in a separate process for each item of `arguments`, during the block."""
    spawn = multiprocessing.get_context("spawn").Process
    with temporary_directory() as folder, ExitStack() as stack:
        # The children inherit the blocked SIGINT. This process receives it once it is unblocked.
        resource_tracker.ensure_running()  # if started later, it would unblock SIGINT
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
                title = name or f"server {number} of the raw loop"
                stack.enter_context(watched(title, process.pid, log))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        yield


def _logged(parent: int, log: Path, serve: Callable[..., None], *arguments: object) -> None:
    die_with_parent(parent)
    os.dup2(os.open(log, os.O_WRONLY), _STDERR)
    serve(*arguments)
