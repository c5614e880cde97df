"""Compare the failure policies of releases, in generated scenarios on virtual time.

    python -m tests.features.failures.compare_releases run OUTCOMES.csv [PATTERN [SEED]]
    python -m tests.features.failures.compare_releases compare NEW.csv OLD.csv...

For an earlier release, copy `tests/features/failures` into its checkout, and use `run` there.
`compare` prints each scenario in which the first file is clearly worse than one of the others.
`outcomes.csv` is the output of `run` for this release, and `test_outcomes.py` checks it.

A `SEED` changes the jitter of the broker's backoffs. That alone can move a few dead letters, so run
both releases with several seeds before you take a small difference for a regression.
"""

import asyncio
import contextlib
import csv
import inspect
import itertools
import json
import logging
import math
import random
import re
import sys
import urllib.error
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from ringlog.client import AsyncConsumer
from tests.features.failures.world import Scenario, World
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, group_broker, records_of

COUNT = 120
BATCH = 40
GIVE_UP_S = 400
"""Added to the length of an outage. A record that always has an outage error waits for longer."""
ERRORS = {"refused": ConnectionError, "unknown": RuntimeError, "value": ValueError}
STATUSES = ("404", "422", "429", "503")
OUTAGES = {  # the number of records, the seconds between two of them, and the outage's seconds
    "down 2 s": (COUNT, 0, 2),
    "down 20 s": (COUNT, 0, 20),
    "down 2 min": (COUNT, 0, 120),
    "down 12 min": (COUNT, 0, 720),
    "down 20 s, 1 record": (1, 0, 20),
    "down 20 s, 5 records": (5, 0, 20),
    "down 20 s, trickle": (25, 1, 20),
}
BAD_RECORDS = {
    "1 bad": [50],
    "scattered bad": range(9, COUNT, 20),
    "6 bad in a row": range(50, 56),
    "40 bad in a row": range(30, 70),
    "last 10 bad": range(COUNT - 10, COUNT),
}
LONG_RUNS = {  # how many records fail, and for how many seconds; `COUNT` good ones follow
    "3000 bad in a row": (3_000, math.inf),
    "12000 bad in a row": (12_000, math.inf),
    "3000 in a row down 30 s": (3_000, 30),
    "12000 in a row down 30 s": (12_000, 30),
}
LONG_RUN_GIVE_UP_S = 60
"""A long run takes days to drain, so these scenarios show only what passes it."""
FAULTS = (*OUTAGES, *BAD_RECORDS, "every fifth down 20 s", "rate limit", "size limit", "flapping")
SETTINGS = {
    "default": {},
    "pause_on_outage": {"pause_on_outage": True},
    "1 attempt": {"max_attempts": 1},
    "2 attempts": {"max_attempts": 2, "pause_on_outage": True},
    "10 ms backoff": {"retry_backoff_ms": 10},
    "1 min pause": {"max_pause_ms": 60_000},
    "key order": {"retry_order": "key"},
    "shared": {"group_mode": "shared"},
}


class Situation(NamedTuple):
    """A fault that is tried only with unknown errors, in `run`, and with the default settings."""

    count: int = COUNT
    is_down: Callable = lambda _number, _now_s, _stored: False
    """Decides when a call begins, so that a call can succeed after an outage has begun."""
    bad: range = range(0)
    keys: int = 0
    gap_s: float = 0
    concurrency: int = 1
    success_s: tuple[float, float] = (0.005, 0.005)


def lets_one_through(_number, now_s, stored):
    return now_s < 45 and (now_s <= 8 or bool(stored))


def skips_half(number, now_s, _stored):
    return number % 2 and now_s < 25


SITUATIONS = {
    "late successes, 16 calls of 2 s": Situation(
        400, lambda _, now_s, __: 3 < now_s < 15, concurrency=16, success_s=(0.5, 2)
    ),
    "late successes, 16 calls of 15 s": Situation(
        200, lambda _, now_s, __: 20 < now_s < 60, concurrency=16, success_s=(3, 15)
    ),
    "one success in an outage": Situation(is_down=lets_one_through),
    "one success, 8 records": Situation(8, lets_one_through),
    "half of the events are skipped": Situation(is_down=skips_half),
    "skipped events, 2 a second": Situation(is_down=skips_half, gap_s=0.5),
    "1 in 12 bad": Situation(600, bad=range(5, 600, 12), keys=7),
    "bad ones in a trickle": Situation(bad=range(3, COUNT, 7), keys=10, gap_s=2),
}
WITH_UNKNOWN_ERRORS = (
    *(("down 20 s", 0), ("flapping", 0), ("1 bad", 10), ("6 bad in a row", 10)),
    *itertools.product(("scattered bad", "40 bad in a row"), (10, 0)),
    *((name, one.keys) for name, one in SITUATIONS.items()),
)
"""Faults and their numbers of keys."""


def scenarios():
    """Return all scenarios, each once."""
    unknown = itertools.product(WITH_UNKNOWN_ERRORS, ("unknown", "500"))
    by_default = ((fault, error, "run", "default", keys) for (fault, keys), error in unknown)
    return list(dict.fromkeys([*drawn_scenarios(), *by_default]))


def drawn_scenarios():
    """Yield each fault with each error and form. The settings and the keys are drawn."""
    rng = random.Random(1)
    forms = ("run", "batches", "named batches")
    for fault, error, form in itertools.product(FAULTS, (*ERRORS, *STATUSES), forms):
        if fault != "size limit" or form == "batches":
            yield fault, error, form, rng.choice(list(SETTINGS)), rng.choice((0, 10))
    for fault, form in itertools.product(LONG_RUNS, ("run", "batches")):
        yield fault, "refused", form, "pause_on_outage", 10
        yield fault, "404", form, "default", 10
        yield fault, "unknown", form, "pause_on_outage", 0
        yield fault, "503", form, "default", 10
        yield fault, "refused", form, "key order", 10
        yield fault, "refused", form, "shared", 10


def name_of(scenario):
    return " | ".join(map(str, scenario))


class Trial(World):
    """One scenario, through no more of the client than release 0.5.0 has."""

    def __init__(self, loop, fault, error, form, keys):
        count, gap_s, self._down_s = OUTAGES.get(fault, (COUNT, 0, 0))
        self._situation = SITUATIONS.get(fault)
        self._run_length, self._run_down_s = LONG_RUNS.get(fault, (0, 0))
        is_run_bad = self._run_down_s == math.inf
        self._bad = range(self._run_length) if is_run_bad else BAD_RECORDS.get(fault, ())
        if self._situation:
            count, gap_s = self._situation.count, self._situation.gap_s
            self._bad = self._situation.bad
        scenario = Scenario(
            self._run_length + count,
            self._error_of,
            keys,
            first_key_count=self._run_length,
            sent_at_s=lambda at: at * gap_s,
            names_records="named" in form,
            concurrency=self._situation.concurrency if self._situation else 1,
            patience_s=LONG_RUN_GIVE_UP_S if self._run_length else self._down_s + GIVE_UP_S,
        )
        super().__init__(loop, scenario)
        self._fault = fault
        self._error = error
        self._is_batch = "batches" in form
        self._size = 0
        self._durations = random.Random(1)

    def _error_of(self, number, now_s):
        down_s = self._run_down_s if number < self._run_length else self._down_s
        fails = {
            "every fifth down 20 s": number % 5 == 0 and now_s < 20,
            "rate limit": self.stored and now_s < self.stored_s + 1,
            "size limit": self._size > 12,
            "flapping": now_s < 20 or (self.stored and now_s < 50),
        }.get(self._fault, now_s < down_s or number in self._bad)
        return self._new_error() if fails else None

    def _new_error(self):
        if self._error in ERRORS:
            return ERRORS[self._error]()
        return urllib.error.HTTPError("/", int(self._error), "", {}, None)

    async def _handle(self, given):
        records = given if self._is_batch else [given]
        self._size = len(records)
        if self._situation:
            await self._work(given.value["number"])
        elif not (self._run_length and self.now_s > self._run_down_s):  # or draining is slow
            await asyncio.sleep(0.005)
        self._store(records, self._is_batch)

    async def _work(self, number):
        """A call fails more quickly than it succeeds."""
        if number in self._bad or self._situation.is_down(number, self.now_s, self.stored):
            await asyncio.sleep(0.005)
            self.calls += 1
            raise self._new_error()
        await asyncio.sleep(self._durations.uniform(*self._situation.success_s))

    async def outcome(self, settings):
        known = inspect.signature(AsyncConsumer).parameters
        settings = {name: value for name, value in settings.items() if name in known}
        settings |= {"bootstrap_servers": "127.0.0.1:1", "value_deserializer": "json"}
        async with AsyncConsumer(TOPIC, group_id=GROUP, fetch_max_wait_ms=5_000, **settings) as one:
            if self._is_batch:
                work = one.run_batches(self._handle, BATCH)
            else:
                work = one.run(self._handle, self.scenario.concurrency)
            running = asyncio.create_task(work)
            await self._feed()
        await running
        return {
            "healthy dead letters": len(set(self.dead) - set(self._bad)),
            "healthy unfinished": self.scenario.count - len({*self.stored, *self.dead, *self._bad}),
            "calls": self.calls,
            "out of order": 0 if "group_mode" in settings else len(self.out_of_order),
            "seconds to store": math.ceil(self.stored_s),
            "seconds": math.ceil(self.now_s),
        }

    async def _feed(self):
        count = self.scenario.count
        unsent = list(range(count))
        while len({*self.stored, *self.dead}) < count and self.now_s < self.scenario.patience_s:
            due = [one for one in unsent if self.scenario.sent_at_s(one) <= self.now_s]
            del unsent[: len(due)]
            self._send(due)
            await asyncio.sleep(1 if self.now_s < 30 else 5)
            letters = records_of(self.loop.bench, f"{TOPIC}.{GROUP}.dlq", 0)
            self.dead = [json.loads(one.value)["number"] for one in letters]


def outcome_of(fault, error, form, settings, keys, seed=None):
    loop = VirtualLoop(group_broker(1)[0], random.Random(1))
    if seed is not None:
        loop.bench.context.rng.seed(seed)
    loop.delays_ms = (5,)
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(loop):
        loop.install(patch)
        # After its outage, a long run's records take no time, and each lets the loop go round.
        patch.setattr("tests.property.virtual_loop.MAX_BUSY_ITERATIONS", 30_000)
        for name in ("call_series", "bursts"):  # the second is the module's name in 0.14.0
            if module := sys.modules.get(f"ringlog.client.consumer.handlers.{name}"):
                patch.setattr(module, "monotonic_ns", lambda: loop.bench.clock_ms * 10**6)
        trial = Trial(loop, fault, error, form, keys)
        return loop.run_until_complete(trial.outcome(SETTINGS[settings]))


def run(path, pattern="", seed=None):
    logging.disable()
    with Path(path).open("w", buffering=1) as file:
        writer = csv.writer(file, lineterminator="\n")
        chosen = (one for one in scenarios() if re.search(pattern, name_of(one)))
        for index, scenario in enumerate(chosen):
            outcome = outcome_of(*scenario, seed)
            if not index:
                writer.writerow(["scenario", *outcome])
            writer.writerow([name_of(scenario), *outcome.values()])


def read(path):
    """Return the outcomes that `run` has written, by scenario."""
    rows = csv.DictReader(Path(path).read_text().splitlines())
    return {row.pop("scenario"): {name: int(row[name]) for name in row} for row in rows}


def regressions(new, old):
    """Return the measures in which `new` is worse. Those of healthy records outweigh the others."""
    for name in ("healthy dead letters", "healthy unfinished"):
        if new[name] != old[name]:
            return [name] if new[name] > old[name] else []
    # Jitter changes calls and times a little.
    limits = {name: 1.1 * value + 5 for name, value in old.items()}
    limits["out of order"] = old["out of order"]
    return [name for name in new if new[name] > limits[name]]


def compare(*paths):
    new, *olds = map(read, paths)
    for name, outcome in new.items():
        others = [old[name] for old in olds]
        worse = sorted({measure for old in others for measure in regressions(outcome, old)})
        figures = [f"{one} {outcome[one]} against {[old[one] for old in others]}" for one in worse]
        if figures:
            sys.stdout.write(f"{name}: {', '.join(figures)}\n")


if __name__ == "__main__":
    {"run": run, "compare": compare}[sys.argv[1]](*sys.argv[2:])
