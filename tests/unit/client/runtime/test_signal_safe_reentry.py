"""A call amid itself."""

import threading

import pytest

from ringlog.client.runtime.signal_safe import NotAgain


def test_only_the_own_thread_is_kept_out_and_only_meanwhile() -> None:
    guard, calls = NotAgain(), list[str]()

    def outer() -> None:
        guard.call(lambda: calls.append("amid"))
        other = threading.Thread(target=guard.call, args=[lambda: calls.append("beside")])
        other.start()
        other.join()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        guard.call(outer)
    guard.call(lambda: calls.append("behind"))
    assert calls == ["beside", "behind"]
