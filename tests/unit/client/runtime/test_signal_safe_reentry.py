"""The guard against re-entrant calls."""

import threading

import pytest

from ringlog.client.runtime.signal_safe import ReentryGuard


def test_only_nested_calls_on_the_same_thread_are_skipped() -> None:
    guard, calls = ReentryGuard(), list[str]()

    def outer() -> None:
        guard.call(lambda: calls.append("nested"))
        other = threading.Thread(target=guard.call, args=[lambda: calls.append("concurrent")])
        other.start()
        other.join()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        guard.call(outer)
    guard.call(lambda: calls.append("later"))
    assert calls == ["concurrent", "later"]
