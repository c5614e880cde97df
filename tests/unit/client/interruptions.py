"""Signal handlers at every place where CPython may run one.

Owns which places those are. Must not know what is interrupted.

A handler runs behind a call, where a loop goes back and where a function begins (`ceval.c`,
CHECK_EVAL_BREAKER). The garbage collector, and with it a `__del__`, runs where a container is made.
"""

import dis
import gc
import itertools
import sys
import threading
import types
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import TraceFunction

PATIENCE_S = 30
_PLACES = ("CALL", "RESUME", "JUMP_BACKWARD", "POP_JUMP_BACKWARD", "BUILD", "MAKE", "GET_ITER")


def interrupt_everywhere(
    call: Callable[[], object],
    handler: Callable[[], object],
    *,
    begin: Callable[[], object] = bool,
) -> int:
    """Run `begin()` and `call()` again and again, with `handler()` one place of `call` later.

    What `handler` raises, as Ctrl-C does, may come out of `call`; nothing else may.

    Returns:
        How many places there were.
    """
    for number in itertools.count():
        begin()
        one = _Interruption(call, handler, number)
        thread = threading.Thread(target=one.run, daemon=True)
        # The trace function is Python: threads would change in it, where CPython changes none.
        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(PATIENCE_S)
        try:
            thread.start()
            thread.join(PATIENCE_S)
        finally:
            sys.setswitchinterval(interval_s)
        assert not thread.is_alive(), f"it hangs when it is interrupted {one.where}"
        if one.error is not one.raised and one.error is not None:
            raise AssertionError(f"interrupted {one.where}") from one.error
        if not one.where:
            return number
    raise AssertionError


class _Interruption:
    def __init__(
        self, call: Callable[[], object], handler: Callable[[], object], place: int
    ) -> None:
        self.where = ""
        self.error: BaseException | None = None
        self.raised: BaseException | None = None
        self._call, self._handler, self._left = call, handler, place
        self._behind: dict[types.FrameType, str] = {}

    def run(self) -> None:
        try:
            gc.disable()  # else what other tests have left behind is interrupted, in its `__del__`
            sys.settrace(self._trace)
            self._call()
        except BaseException as error:  # noqa: BLE001 raised by the thread that waits for this one
            self.error = error
        finally:
            sys.settrace(None)
            gc.enable()

    def _trace(self, frame: types.FrameType, event: str, _: object) -> "TraceFunction":
        frame.f_trace = self._trace  # from 3.13 on, a frame without one gets no opcodes
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        if event == "opcode" and not self.where:
            behind = self._behind.get(frame, "")
            self._behind[frame] = dis.opname[frame.f_code.co_code[frame.f_lasti]]
            if behind.startswith(_PLACES):
                self._left -= 1
            if self._left < 0:
                self.where = f"in {frame.f_code.co_qualname}, line {frame.f_lineno}"
                self._behind.clear()
                sys.settrace(None)  # one place is all: the rest of the call may run at full speed
                self._interrupt()
        return self._trace

    def _interrupt(self) -> None:
        try:
            self._handler()
        except BaseException as error:
            self.raised = error
            raise
