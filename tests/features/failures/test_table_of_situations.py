"""Each row of the table that begins docs/reference/failures.md is true, with default settings."""

import asyncio
import logging
import math
import re

import pytest

from ringlog.client import EndNotReached, Record
from ringlog.client.group.config import WaitingConfig
from ringlog.client.group.failures.causes import diagnose
from ringlog.client.group.failures.failed_call import FailedCall, Source
from ringlog.client.group.failures.policy import Action, FailurePolicy
from ringlog.client.protocol.groups import GroupSettings
from tests.features.failures.test_long_outages import outcome
from tests.features.failures.test_scenarios import always, down, http
from tests.features.failures.test_situations import Watched, until_stored
from tests.features.failures.variants import long
from tests.features.failures.world import Scenario, virtual_loop
from tests.repo.source_tree import ROOT

PAGE = (ROOT / "docs/reference/failures.md").read_text()
ROWS = re.findall(r"^\| ([^|]+) \| [^|]+ \| ([\d,]+) \| (\d+) (\w+) \|$", PAGE, re.MULTILINE)
SECONDS = {"s": 1, "minutes": 60, "hour": 3_600, "day": 86_400}
TENANT = range(7, 100, 20)


def until_finished(error):
    world = outcome(Scenario(100, error, keys=20), "async run")
    assert world.out_of_order == []
    return len(world.dead), world.ended_s


def until_healthy_are_stored(form):
    scenario = Scenario(100, always(TENANT, http(503)), keys=20, success_s=0.005)
    world = outcome(scenario, form, kind=until_stored(100 - len(TENANT)))
    assert sorted([*world.stored, *TENANT]) == list(range(100))
    return len(world.dead), math.ceil(world.stored_s)


def until_allowance_is_used(error, count, patience_s):
    """Return the dead letters of a fault that outlasts `patience_s`, and when the last was made."""
    scenario = Scenario(count, down(math.inf, error), keys=count, patience_s=patience_s)
    world = outcome(scenario, "async run", kind=Watched)
    began_ms = world.loop.bench.wall_ms - 1000 * world.now_s
    return len(world.dead), (world.dead_letters()[-1].timestamp - began_ms) / 1000


def until_job_ends():
    class Job(Watched):
        def start(self, consumer, _form):
            self.consumer = consumer
            self._send(range(self.scenario.count))
            self._send = lambda _: None
            job = consumer.run(lambda record: self._store([record], False), until_end=True)
            return asyncio.create_task(job)

    with virtual_loop(1) as loop:
        world = Job(loop, Scenario(100, down(math.inf), keys=20, patience_s=400))
        with pytest.raises(EndNotReached):
            world.run("", "ordered")
        return len(world.dead), world.now_s


def until_given_up(error):
    """Ask the policy alone, since a consumer's heartbeats make a day slow even on virtual time."""
    policy = FailurePolicy(WaitingConfig(waits_for_outages=True))
    settings = GroupSettings(max_attempts=4, retry_backoff_ms=500, retry_backoff_max_ms=30_000)
    cause, response = diagnose(error, ())
    call = FailedCall([Record("t", 0, 0)], Source.HANDLER, cause, "", response=response, key=b"k")
    now_ms = 0
    for _ in range(1_000):
        policy.on_success(1, ())
        policy.watches(("t", 0), now_ms)
        action, delay_ms = policy.on_failure(call, settings, now_ms)
        if action is Action.ATTEMPT:
            return 1, now_ms / 1000
        now_ms += delay_ms + 5
    return 0, math.inf


SITUATIONS = {
    "One record raises `ValueError`": lambda: until_finished(always([50], ValueError)),
    "One record gets HTTP 500, and others succeed": lambda: until_finished(always([50], http(500))),
    "The database is down for 2 minutes": lambda: until_finished(down(120)),
    "Every call gets HTTP 500 for 2 minutes": lambda: until_finished(down(120, http(500))),
    "Every call gets HTTP 500, without end": lambda: until_allowance_is_used(http(500), 150, 340),
    "A bug makes every call raise `KeyError`": lambda: until_allowance_is_used(KeyError, 1_100, 9),
    "One tenant's API answers 503": lambda: until_healthy_are_stored("async run"),
    "The same, in a batch of 100": lambda: until_healthy_are_stored("async batches"),
    "One record always times out": lambda: until_given_up(TimeoutError()),
    "One record always gets HTTP 429": lambda: until_given_up(http(429)()),
    "A bounded run's database stays down": until_job_ends,
}
SLOW = {"A bug makes every call raise `KeyError`", "A bounded run's database stays down"}


def test_every_row_has_a_situation():
    assert [row[0] for row in ROWS] == list(SITUATIONS)


@pytest.mark.parametrize(
    ("situation", "letters", "count", "unit"),
    [long(*row) if row[0] in SLOW else row for row in ROWS],
)
def test_a_row(situation, letters, count, unit, caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed
    seconds = pytest.approx(int(count) * SECONDS[unit], rel=0.25)
    assert SITUATIONS[situation]() == (int(letters.replace(",", "")), seconds)


def test_a_long_retry_after_does_not_begin_the_day_anew():
    error = http(429)()
    error.headers["Retry-After"] = "7200"
    assert until_given_up(error) == (1, pytest.approx(SECONDS["day"], abs=1))
