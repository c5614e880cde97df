"""The waits of a closing member, which cancellation shortens but does not skip."""

import asyncio
from collections.abc import Callable

import pytest

from ringlog.client.consumer import group_operations
from ringlog.client.consumer.group_operations import ShutdownWaits
from ringlog.client.network.operations import Operation, WaitUntil


def wait_until(_done: Callable[[], bool], until_ms: int) -> Operation[bool]:
    yield WaitUntil(until_ms)
    return True


def two_waits() -> Operation[None]:
    with ShutdownWaits(wait_until) as waits:
        yield from waits.until(bool, 9_000, grace_ms=10)
        yield from waits.until(bool, 9_000, grace_ms=20)


def test_cancellation_leaves_each_wait_its_grace_period_and_is_raised_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_operations, "monotonic_ms", iter([100, 105, 200]).__next__)
    waits, first = two_waits(), asyncio.CancelledError()
    assert next(waits) == WaitUntil(9_000)
    assert waits.throw(first) == WaitUntil(110)
    assert waits.throw(asyncio.CancelledError()) == WaitUntil(110)
    assert next(waits) == WaitUntil(220)
    with pytest.raises(asyncio.CancelledError) as raised:
        next(waits)
    assert raised.value is first


def test_ctrl_c_ends_the_waits_at_once() -> None:
    waits = two_waits()
    next(waits)
    with pytest.raises(KeyboardInterrupt):
        waits.throw(KeyboardInterrupt())
