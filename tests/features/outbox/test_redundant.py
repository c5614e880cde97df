"""Two relays with `--redundant`."""

import signal
import time
from functools import partial

import pytest

from ringlog._outbox.standby import LOOK_MS, Standby
from tests.features.metrics.scraping import get
from tests.features.outbox.shop import IMPATIENT, metric, metrics_address, relay_process, values
from tests.fixtures.waiting import until


def takeovers(seconds, oldest, position):
    """Return the seconds at which a waiting relay takes over, given functions of the time."""
    now_ms = 0
    standby = Standby(lambda: now_ms)
    found = []
    while now_ms < 1000 * seconds:
        if standby.should_take_over(oldest(now_ms), partial(position, now_ms)):
            found.append(now_ms // 1000)
        now_ms += LOOK_MS
    return found


def test_waiting_relay_takes_over_only_without_progress():
    assert takeovers(100, lambda _: None, lambda _: 0) == []
    assert takeovers(100, lambda ms: ms // 3000, lambda _: 0) == []
    assert takeovers(100, lambda _: 1, lambda ms: ms // 1500) == []
    assert takeovers(10, lambda _: 1, lambda _: 0) == [6]
    assert takeovers(40, lambda _: 1, lambda ms: min(ms, 21_500)) == [31]


def test_takeovers_that_do_not_help_become_rare_until_there_is_progress():
    assert takeovers(200, lambda _: 1, lambda _: 0) == [6, 27, 88, 149]
    assert takeovers(110, lambda ms: ms // 100_000, lambda _: 0) == [6, 27, 88, 106]


@pytest.mark.cluster
def test_refused_row_causes_no_takeover_but_a_kill_does(small_shop, local, tmp_path):
    def start(name):
        options = ("--redundant", "--metrics-listen", "127.0.0.1:0")
        program = ("-c", IMPATIENT)
        return relay_process(tmp_path / name, small_shop, local.address, *options, program=program)

    small_shop.send("missing", 1)
    small_shop.send("orders", 1)
    with start("first") as first:
        until(lambda: small_shop.waiting() == ["missing"])
        with start("second") as second:
            address = metrics_address(second)
            until(lambda: get(address, "/readyz")[0] == 200)
            time.sleep(6)  # several periods, and a retry of the refused row
            assert "taking over" not in second.log
            assert metric(address, "standby") == 1
            assert metric(address, "oldest_row_age_seconds") >= 6
            first.kill()
            small_shop.send("orders", 2)
            until(lambda: small_shop.waiting() == ["missing"], lambda: second.log)
            assert metric(address, "standby") == 0
    assert values(local) == ["1", "2"]


@pytest.mark.cluster
def test_takeover_logs_no_error(small_shop, local, tmp_path):
    def start(name):
        path = tmp_path / name
        program = ("-c", IMPATIENT)
        return relay_process(path, small_shop, local.address, "--redundant", program=program)

    def deliver(number):
        small_shop.send("orders", number)
        until(lambda: not small_shop.waiting())

    small_shop.sql("PRAGMA journal_mode=WAL")  # so that a stopped reader blocks no writer
    with start("first") as first:
        deliver(1)
        with start("second") as second:
            second.wait_for_log("standing by")
            first.send_signal(signal.SIGSTOP)
            deliver(2)
            second.kill()
        first.send_signal(signal.SIGCONT)
        deliver(3)
        assert "another relay has taken over" in first.log
    assert " ERROR " not in first.log + second.log
    assert values(local) == ["1", "2", "3"]
