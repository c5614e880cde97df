"""Tests for detecting blocked delivery callbacks, using a fake clock."""

from collections.abc import Iterable
from functools import partial

import pytest

from ringlog.client.producer.callback_watch import POLL_INTERVAL_MS, CallbackWatch
from ringlog.client.runtime.future import Completion


@pytest.mark.parametrize(
    ("checks_ms", "is_blocked"),
    [
        pytest.param([range(0, 2001, POLL_INTERVAL_MS)], True, id="one blocked callback"),
        pytest.param(
            [range(at, at + 1500, POLL_INTERVAL_MS) for at in (0, 1500)],
            False,
            id="several slow callbacks",
        ),
        pytest.param([(0, 250, 600_000, 600_250)], False, id="suspended process"),
    ],
)
def test_only_a_single_continuously_observed_callback_counts_as_blocked(
    checks_ms: list[Iterable[int]], *, is_blocked: bool
) -> None:
    watch, completion = CallbackWatch(2000), Completion()
    watch.completing = completion
    found: list[bool] = []
    for looks in checks_ms:
        completion.add_callback(partial(found.extend, map(watch.is_blocked, looks)))
    completion.complete()
    assert found[-1] is is_blocked
    assert not any(found[:-1])
    assert watch.call is None


def test_callbacks_are_blamed_only_for_batches_that_they_delayed() -> None:
    watch = CallbackWatch(2000)
    watch.on_callbacks_done(10_000, 13_000)
    watch.on_callbacks_done(13_000, 13_001)
    found = watch.health_after_expiry(10_500, 13_001)
    assert found is not None
    assert "callbacks have blocked the I/O thread for 3000 ms" in found.why
    assert watch.health_after_expiry(12_500, 14_500) is None
    assert watch.health_after_expiry(11_500, 13_001) is None


def test_infrequent_health_checks_still_report_a_blocked_callback() -> None:
    watch, completion = CallbackWatch(120_000), Completion()
    watch.completing = completion
    reported = (watch.health(0, now_ms) for now_ms in (60_000, 120_000, 180_000))
    states: list[str] = []
    completion.add_callback(lambda: states.extend(one.state for one in reported if one))
    completion.complete()
    assert states == ["waiting", "waiting", "stuck"]
