"""One table of failures, run through every form of handler in both group modes."""

import urllib.error
from collections.abc import Sequence
from typing import NamedTuple

import httpx
import pytest

from ringlog.client import RejectRecord, RetryLater
from tests.features.failures.variants import long
from tests.features.failures.world import FORMS, Scenario, World, virtual_loop


class Declined(Exception):
    """An error of no known kind."""


def http(status):
    return lambda: urllib.error.HTTPError("/", status, "", {}, None)


def refused():
    return httpx.ConnectError("refused")


def down(until_s, error=ConnectionError, since_s=0, only=None):
    """An outage that hits every record, or those in `only`."""

    def error_of(number, now_s):
        is_hit = since_s <= now_s < until_s and (only is None or number in only)
        return error() if is_hit else None

    return error_of


def always(numbers, error):
    return down(float("inf"), error, only=numbers)


def either(first, second):
    return lambda *call: first(*call) or second(*call)


class Row(NamedTuple):
    """A scenario and its outcome. A pair has the values for single records and for batches."""

    scenario: Scenario
    calls: tuple[int, int]
    """The most calls of the handler."""
    seconds: float
    """The most time until every record is stored or dead-lettered."""
    dead: Sequence[int] = ()
    tries: int | None = None
    """Exactly how often each dead letter is passed to a handler that needs no splits."""
    stored_within_s: float | None = None
    at_least_s: float = 0
    may_pause: tuple[bool, bool] = (True, True)


NEVER = (False, False)
ORDERS = range(0, 25, 5)
HOOKS = range(9, 80, 20)
JOBS = range(3, 200, 40)
ONLY_COUNTING = {"pause_on_outage": False, "pause_on": None, "pause_after_failures": 3}

TABLE = {
    # Bad records
    "one bad row": Row(
        Scenario(600, always([333], ValueError), keys=10),
        dead=[333],
        tries=4,
        may_pause=NEVER,
        calls=(603, 25),
        seconds=5,
    ),
    "bad rows in a row": Row(
        Scenario(40, always(range(20, 26), http(422)), keys=3),
        dead=range(20, 26),
        calls=(72, 57),
        seconds=53,
    ),
    "bad jobs before good ones": Row(
        Scenario(10, always(range(6), ValueError)),
        dead=range(6),
        tries=4,
        stored_within_s=1,
        may_pause=NEVER,
        calls=(28, 33),
        seconds=6,
    ),
    "a few jobs with their own error": Row(
        Scenario(200, always(JOBS, Declined)),
        dead=JOBS,
        tries=4,
        may_pause=NEVER,
        calls=(215, 80),
        seconds=6,
    ),
    "a lone job with its own error": Row(
        Scenario(1, always([0], Declined), settings={"max_attempts": 2}),
        dead=[0],
        tries=2,
        may_pause=NEVER,
        calls=(2, 2),
        seconds=2,
    ),
    "own errors at the head of the only key": Row(
        Scenario(20, always(range(4), Declined), keys=1),
        dead=range(4),
        calls=(46, 38),
        seconds=331,
    ),
    "rejected records": Row(
        Scenario(20, always(range(5), RejectRecord), names_records=True),
        dead=range(5),
        tries=1,
        may_pause=NEVER,
        calls=(20, 2),
        seconds=2,
    ),
    # One record's dependency
    "dead webhooks": Row(
        Scenario(80, always(HOOKS, refused), names_records=True, settings={"max_pause_ms": 20_000}),
        dead=HOOKS,
        stored_within_s=1,
        at_least_s=20,
        calls=(108, 27),
        seconds=45,
    ),
    "dead webhooks, found by splitting": Row(
        Scenario(80, always(HOOKS, refused), keys=20, settings={"max_pause_ms": 20_000}),
        dead=HOOKS,
        at_least_s=19,
        calls=(108, 118),
        seconds=171,
    ),
    "a timeout with one attempt": Row(
        Scenario(20, always([5], TimeoutError), settings={"max_attempts": 1}, names_records=True),
        dead=[5],
        tries=1,
        may_pause=NEVER,
        calls=(20, 3),
        seconds=2,
    ),
    "an outage with one attempt": Row(
        Scenario(5, down(60), settings={"max_attempts": 1}, names_records=True),
        dead=range(5),
        tries=1,
        calls=(5, 1),
        seconds=2,
    ),
    # Outages
    "a database restart": Row(Scenario(30, down(15), keys=10), calls=(41, 13), seconds=18),
    "a restart with one key": Row(Scenario(30, down(5), keys=1), calls=(39, 10), seconds=10),
    "a restart under a trickle": Row(
        Scenario(12, down(4, since_s=0.9), keys=2, sent_at_s=lambda number: number / 2),
        calls=(20, 17),
        seconds=12,
    ),
    "a restart on a quiet topic": Row(Scenario(1, down(15)), calls=(6, 6), seconds=36),
    "a restart between rare records of one key": Row(
        Scenario(3, down(6.2), keys=1, sent_at_s=(0, 4, 6).__getitem__), calls=(11, 11), seconds=10
    ),
    "a restart with several handlers": Row(
        Scenario(
            48,
            down(5, since_s=1),
            keys=12,
            partitions=3,
            concurrency=4,
            success_s=0.1,
            sent_at_s=lambda number: number / 24,
        ),
        calls=(57, 12),
        seconds=9,
    ),
    "a restart with block order": Row(
        Scenario(30, down(5), keys=5, settings={"retry_order": "block"}),
        calls=(39, 10),
        seconds=10,
    ),
    "a restart, only counting failures": Row(
        Scenario(30, down(5), keys=10, settings=ONLY_COUNTING),
        calls=(41, 10),
        seconds=7,
    ),
    "a busy server": Row(Scenario(30, down(5, http(503)), keys=3), calls=(39, 10), seconds=7),
    "an outage of no known kind": Row(
        Scenario(30, down(5, Declined), keys=3), calls=(41, 27), seconds=7
    ),
    "an outage reported for each record": Row(
        Scenario(30, down(5), keys=10, names_records=True), calls=(39, 12), seconds=7
    ),
    "a named outage with one attempt": Row(
        Scenario(
            30,
            down(5, refused),
            keys=10,
            names_records=True,
            settings={"pause_on": [ConnectionError], "max_attempts": 1},
        ),
        calls=(39, 12),
        seconds=7,
    ),
    "an outage among ignored events": Row(
        Scenario(25, down(15, refused, only=ORDERS), sent_at_s=lambda number: number // 5 * 3),
        calls=(48, 13),
        seconds=42,
    ),
    "a named outage among ignored events": Row(
        Scenario(
            25,
            down(15, refused, only=ORDERS),
            sent_at_s=lambda number: number // 5 * 3,
            settings={"pause_on": [ConnectionError], "max_attempts": 2},
        ),
        calls=(48, 13),
        seconds=42,
    ),
    "an outage long after an expired pause": Row(
        Scenario(
            11,
            either(always([0], TimeoutError), down(38)),
            sent_at_s=lambda number: 30 * bool(number),
            settings={"retry_backoff_ms": 100, "max_pause_ms": 12_000},
        ),
        dead=[0],
        calls=(36, 28),
        seconds=40,
    ),
    "an outage that never ends": Row(
        Scenario(5, down(900), settings={"max_pause_ms": 5_000}),
        dead=range(5),
        at_least_s=5,
        calls=(30, 42),
        seconds=52,
    ),
    "a deserializer's outage": Row(
        Scenario(30, down(5), keys=3, in_deserializer=True), calls=(30, 5), seconds=11
    ),
    "a deserializer's dead link": Row(
        Scenario(
            30,
            always([7], refused),
            in_deserializer=True,
            settings={"retry_backoff_ms": 10, "max_pause_ms": 5_000},
        ),
        dead=[7],
        stored_within_s=1,
        may_pause=NEVER,
        calls=(29, 5),
        seconds=7,
    ),
    # RetryLater
    "postponed": Row(
        Scenario(12, down(1, RetryLater), keys=10, settings={"retry_backoff_ms": 5_000}),
        may_pause=NEVER,
        calls=(24, 2),
        seconds=8,
    ),
    "postponed with key order": Row(
        Scenario(
            12,
            down(3, lambda: RetryLater(delay_ms=3_000)),
            keys=2,
            max_wait_ms=2_000,
            settings={"retry_order": "key"},
        ),
        may_pause=NEVER,
        calls=(14, 2),
        seconds=7,
    ),
    "postponed with block order": Row(
        Scenario(
            12,
            down(3, lambda: RetryLater(delay_ms=3_000)),
            keys=2,
            max_wait_ms=2_000,
            settings={"retry_order": "block"},
        ),
        may_pause=NEVER,
        calls=(13, 2),
        seconds=7,
    ),
}


def variants():
    """The gate runs each row with single records and with batches. Forms and modes take turns."""
    for row, name in enumerate(TABLE):
        for turn, form in enumerate(FORMS, row):
            first, other = ("shared", "ordered") if turn % 2 else ("ordered", "shared")
            yield (name, form, first) if turn % 3 == 0 else long(name, form, first)
            yield long(name, form, other)


@pytest.mark.parametrize(("name", "form", "mode"), list(variants()))
def test_scenario(name, form, mode, caplog):
    row = TABLE[name]
    is_batch = "batches" in form
    with virtual_loop(row.scenario.partitions) as loop:
        loop.delays_ms = (5,)
        world = World(loop, row.scenario).run(form, mode)
    assert world.dead == list(row.dead)
    assert sorted(world.stored + world.dead) == list(range(row.scenario.count))
    assert world.changed_inputs == 0
    assert world.calls <= row.calls[is_batch]
    assert row.at_least_s <= world.ended_s <= row.seconds
    assert world.stored_s <= (row.stored_within_s or world.ended_s)
    assert row.may_pause[is_batch] or "has slowed down" not in caplog.text
    if row.tries and (row.scenario.names_records or not is_batch):
        assert world.failures == dict.fromkeys(row.dead, row.tries)
    if mode == "ordered":
        assert world.out_of_order == []
