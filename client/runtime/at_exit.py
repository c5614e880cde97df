"""Callbacks for the orderly end of this process, and of its `multiprocessing` children."""

import atexit
import functools
import os
import sys
from collections.abc import Callable
from types import ModuleType


def register(callback: Callable[[], None], priority: int) -> None:
    """Run `callback` at exit, after the program's threads have ended. It may be run twice.

    A forked child of `multiprocessing` drops the `atexit` functions that it inherits, so the
    callback is also a finalizer of that package. A lower `priority` runs later there.
    """

    def add_finalizer(util: ModuleType) -> None:
        util.Finalize(None, callback, exitpriority=priority)

    @functools.cache
    def register_with(util: ModuleType) -> None:
        add_finalizer(util)
        util.register_after_fork(util, add_finalizer)  # a starting child clears all finalizers

    def notice_multiprocessing() -> None:
        # Importing it would cost every program 5 ms. Its children already have it loaded.
        if util := sys.modules.get("multiprocessing.util"):
            register_with(util)

    atexit.register(callback)
    notice_multiprocessing()
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=notice_multiprocessing)
