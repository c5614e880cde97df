"""Lets a worker restart itself on SIGHUP.

Celery does that in an exit hook, which closes all descriptors and then calls `execv`. The hook is
the last to be registered, so it runs before the one that closes ringlog's clients. libzmq's threads
are then still running, and abort the process when they find a descriptor closed.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from celery import platforms

from ringlog.client.network import shutdown


@cache
def prepare_for_reload() -> None:
    """Wrap Celery's hook, once. No signal tells a reload from an ordinary exit."""
    from celery.apps import worker  # only workers load it

    hook = worker._reload_current_worker  # noqa: SLF001 see above
    worker._reload_current_worker = partial(_reload, hook)  # noqa: SLF001 see above


def _reload(hook: Callable[[], None]) -> None:
    shutdown.close_all()  # `execv` would drop the records that the application has yet to deliver
    # That leaves libzmq running for an open `Admin`, or for a client that did not close in time.
    platforms.close_open_fds = _close_at_exec
    hook()


def _close_at_exec(keep: Iterable[Any] = ()) -> None:
    """Like Celery's `close_open_fds`, but leave it to `execv`, which first ends all threads."""
    kept = set(map(platforms.maybe_fileno, keep))
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 only names are needed
        if descriptor not in kept:
            with suppress(OSError):  # closed since, as is that of the listing
                os.set_inheritable(descriptor, False)
