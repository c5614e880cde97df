"""Telling a call that it has come amid the same call of its thread, as from a signal handler.

Owns which threads are inside. Must not know what is called.

Invariants:
    NAG1 The inner call does nothing: it would wait for the outer one, which waits for its return.
"""

import threading
from collections.abc import Callable


class NotAgain:
    """One for each call of each object."""

    __slots__ = ("_inside",)

    def __init__(self) -> None:
        self._inside: set[int] = set()

    def call(self, function: Callable[[], object]) -> None:
        """Call it, unless this thread is amid such a call."""
        me = threading.get_ident()
        if me not in self._inside:
            try:
                self._inside.add(me)
                function()
            finally:
                self._inside.discard(me)
