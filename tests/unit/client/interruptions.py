"""Simulate a signal handler at every point where CPython can run one.

CPython runs signal handlers after a call, on a backward jump and at the start of a function
(CHECK_EVAL_BREAKER in `ceval.c`). The garbage collector, and therefore a `__del__`, can run
wherever a container is created.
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

TIMEOUT_S = 30
STEP_WITH_NEW_CLIENTS = 11 if sys.platform == "win32" else 1
"""In Wine, a new client for each interruption point would take minutes, so only some are tested."""
_PREFIXES = ("CALL", "RESUME", "JUMP_BACKWARD", "POP_JUMP_BACKWARD", "BUILD", "MAKE", "GET_ITER")
_IS_INTERRUPTIBLE = [name.startswith(_PREFIXES) for name in dis.opname]


def interrupt_everywhere(
    call: Callable[[], object],
    handler: Callable[[], object],
    *,
    begin: Callable[[], object] = bool,
    step: int = 1,
) -> int:
    """Run `begin()` and `call()` repeatedly, injecting `handler()` `step` points later each time.

    `call` may propagate an exception from `handler`, such as KeyboardInterrupt, but no other.

    Returns:
        The number of interruption points.
    """
    for number in itertools.count(0, step):
        begin()
        one = _Interruption(call, handler, number)
        thread = threading.Thread(target=one.run, daemon=True)
        # Prevent thread switches inside the trace function, where the untraced code would have
        # none.
        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(TIMEOUT_S)
        try:
            thread.start()
            thread.join(TIMEOUT_S)
        finally:
            sys.setswitchinterval(interval_s)
        assert not thread.is_alive(), f"the call hangs when interrupted {one.where}"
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

    def run(self) -> None:
        try:
            gc.disable()  # otherwise finalizers of garbage from other tests would be interrupted
            sys._getframe().f_trace_opcodes = True  # Python 3.12 needs this before `settrace`
            sys.settrace(self._trace)
            self._call()
        except BaseException as error:  # noqa: BLE001 re-raised by the waiting thread
            self.error = error
        finally:
            sys.settrace(None)
            gc.enable()

    def _trace(self, frame: types.FrameType, _event: str, _argument: object) -> TraceFunction:
        code, is_place = frame.f_code.co_code, False

        def step(frame: types.FrameType, event: str, _argument: object) -> TraceFunction:
            nonlocal is_place
            if event == "opcode":
                if is_place:
                    self._left -= 1
                    if self._left == -1:
                        self._interrupt(frame)
                is_place = _IS_INTERRUPTIBLE[code[frame.f_lasti]]
            return step

        frame.f_trace = step  # Python 3.13+ needs this to report opcodes
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return step

    def _interrupt(self, frame: types.FrameType) -> None:
        self.where = f"in {frame.f_code.co_qualname}, line {frame.f_lineno}"
        sys.settrace(None)  # interrupt only once, then run at full speed
        try:
            self._handler()
        except BaseException as error:
            self.raised = error
            raise
