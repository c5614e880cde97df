"""Detect abandoned `for` loops over a consumer, and those that an exception has ended.

A thread or task has one loop at a time. With `ack_policy="after"`, the loop counts as abandoned
when its thread or task starts another loop or ends. Guarded by the consumer's lock.

A loop drops its iterator when it is left, but Python does not tell the iterator why. The loop's
frame does: it is at an instruction that discards the iterator, or at the one that has raised.
An iterator that outlives its loop, as in a variable, learns nothing.
"""

import opcode
import sys
import weakref
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Generic, NamedTuple, TypeVar

from ringlog.client.record import Record

LOOP_EXITED = "the loop exited without acknowledging this record"

_LOOP_STARTS = ("FOR_ITER", "GET_AITER")
_CLEAN_EXITS = (
    *("POP_TOP", "POP_ITER"),  # `break`, `return` or the loop's end
    *("STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF", "DELETE_FAST", "DELETE_NAME"),
    *("YIELD_VALUE", "RESUME"),  # the loop is in a generator, which is being closed
)

Runner = TypeVar("Runner")


class Iteration(Generic[Runner]):
    """One `for` loop over a consumer."""

    def __init__(self, runner: Runner, lives: Callable[[Runner], bool]) -> None:
        """`runner` is the loop's thread or task. `lives(runner)` says whether it is running."""
        self.runner = weakref.ref(runner)  # weak, because the runner may reference the consumer
        self._is_alive = lives
        self.last_record: Record | None = None
        """The last record that the loop yielded."""

    def is_abandoned_for(self, caller: object) -> bool:
        """Return True if this loop's thread or task has ended, or is `caller` and reads on."""
        runner = self.runner()
        return runner is None or runner is caller or not self._is_alive(runner)


class LoopStart(NamedTuple):
    """The instruction at which a `for` loop has begun to use its iterator."""

    code: CodeType
    instruction: int


def start_of_loop() -> LoopStart | None:
    """Return the place that has called the caller, if it is starting a `for` loop."""
    frame = sys._getframe(1).f_back  # noqa: SLF001 documented
    if frame is None or _instruction_of(frame) not in _LOOP_STARTS:
        return None
    return LoopStart(frame.f_code, frame.f_lasti)


def is_raising(start: LoopStart | None) -> bool:
    """Return True if an exception in the loop is dropping the caller, which is its iterator."""
    frame = sys._getframe(1).f_back  # noqa: SLF001 documented
    if frame is None or start is None or frame.f_code is not start.code:
        return False
    # `islice` drops the iterator at the head of this loop. The head of an inner loop has raised.
    is_at_head = frame.f_lasti == start.instruction
    return not (is_at_head or _instruction_of(frame).startswith(_CLEAN_EXITS))


def _instruction_of(frame: FrameType) -> str:
    return opcode.opname[frame.f_code.co_code[frame.f_lasti]]


def has_ended(runner: object) -> bool:
    """Return True for a finished task, or a thread or task that no longer exists."""
    return runner is None or (hasattr(runner, "done") and bool(runner.done()))


def replace_abandoned(loops: list[Iteration[Runner]], new: Iteration[Runner]) -> list[Record]:
    """Replace the abandoned `loops` with `new`, and return the records at which they stopped."""
    left = [one for one in loops if one.is_abandoned_for(new.runner())]
    loops[:] = [*(one for one in loops if one not in left), new]
    return [one.last_record for one in left if one.last_record is not None]
