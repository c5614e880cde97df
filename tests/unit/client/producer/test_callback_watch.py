"""When a callback counts as blocked, by a clock of the test's."""

from collections.abc import Iterable
from functools import partial

import pytest

from ringlog.client.producer.callback_watch import LOOK_MS, CallbackWatch
from ringlog.client.runtime.future import Completion


@pytest.mark.parametrize(
    ("looks_ms", "is_blocked"),
    [
        pytest.param([range(0, 2001, LOOK_MS)], True, id="one that blocks"),
        pytest.param([range(at, at + 1500, LOOK_MS) for at in (0, 1500)], False, id="slow ones"),
        pytest.param([(0, 250, 600_000, 600_250)], False, id="a stopped process"),
    ],
)
def test_only_one_callback_that_was_seen_to_last_has_blocked(
    looks_ms: list[Iterable[int]], *, is_blocked: bool
) -> None:
    watch, completion = CallbackWatch(2000), Completion()
    watch.ending = completion
    found: list[bool] = []
    for looks in looks_ms:
        completion.add_callback(partial(found.extend, map(watch.is_blocked, looks)))
    completion.complete()
    assert found[-1] is is_blocked
    assert not any(found[:-1])
    assert watch.call is None


def test_callbacks_are_blamed_for_a_batch_whose_time_they_took_and_for_no_other() -> None:
    watch = CallbackWatch(2000)
    watch.on_called(10_000, 13_000)
    watch.on_called(13_000, 13_001)
    found = watch.health_after(10_500, 13_001)
    assert found is not None
    assert "callbacks have held up the client for 3000 ms" in found.why
    assert watch.health_after(12_500, 14_500) is None
    assert watch.health_after(11_500, 13_001) is None


def test_health_tells_of_one_that_blocks_however_seldom_it_is_asked() -> None:
    watch, completion = CallbackWatch(120_000), Completion()
    watch.ending = completion
    told = (watch.health(0, now_ms) for now_ms in (60_000, 120_000, 180_000))
    states: list[str] = []
    completion.add_callback(lambda: states.extend(one.state for one in told if one))
    completion.complete()
    assert states == ["waiting", "waiting", "stuck"]
