"""The timer heap."""

from ringlog.client.runtime.timers import Timers


def test_timers_run_in_deadline_order_and_never_early() -> None:
    timers, ran = Timers(), []
    timers.at(30, lambda now: ran.append(("c", now)))
    timers.at(10, lambda now: ran.append(("a", now)))
    timers.at(10, lambda now: ran.append(("b", now)))
    assert timers.next_ms() == 10
    timers.run(9)
    assert ran == []
    timers.run(20)
    assert ran == [("a", 20), ("b", 20)]
    assert timers.next_ms() == 30
    timers.run(30)
    timers.run(99)
    assert ran[2:] == [("c", 30)]
    assert timers.next_ms() is None


def test_cancelled_timer_never_runs_even_if_cancelled_in_the_same_run() -> None:
    timers, ran = Timers(), []
    timers.at(5, lambda _: second.cancel())
    second = timers.at(5, lambda _: ran.append("second"))
    third = timers.at(7, lambda _: ran.append("third"))
    third.cancel()
    third.cancel()
    assert timers.next_ms() == 5
    timers.run(10)
    second.cancel()
    assert ran == []
    assert timers.next_ms() is None


def test_timer_added_during_a_run_waits_for_the_next() -> None:
    timers, ran = Timers(), []

    def outer(now_ms: int) -> None:
        timers.at(now_ms, lambda _: ran.append("inner"))

    timers.at(1, outer)
    timers.run(5)
    assert ran == []
    timers.run(5)
    assert ran == ["inner"]


def test_cancelled_timers_do_not_accumulate() -> None:
    timers = Timers()
    timers.at(10**9, lambda _: None)
    for _ in range(10_000):
        timers.at(10**6, lambda _: None).cancel()
        assert len(timers._heap) < 200
    assert timers.next_ms() == 10**9
