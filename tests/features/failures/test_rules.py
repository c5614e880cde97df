"""A real consumer follows the rules of docs/reference/failures.md, in every form, on virtual time.

Each run logs its calls. `Rules` reads that log, and predicts from it alone which failures use an
attempt. The allowances are made small, so that a run reaches them within a minute.

The log does not show when acks were collected. So the policy says when a record is passed, and the
log must show the successes for that.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import random
import urllib.error
from collections import Counter, defaultdict
from dataclasses import dataclass

import pytest

from ringlog.client import RetryLater
from ringlog.client.group.failures import allowances
from ringlog.client.group.failures.allowances import Allowance, Kind
from ringlog.client.group.failures.policy import FailurePolicy
from tests.features.failures import lockstep
from tests.features.failures.world import Scenario, World, virtual_loop

HOUR_S = 30
SMALL = {
    Kind.OUTAGE: Allowance(2, HOUR_S * 1000, HOUR_S * 1000),
    Kind.OTHER: Allowance(5, 12_000, 20_000),
    Kind.INVALID_REQUEST: Allowance(6, 4_000, 20_000),
    Kind.BAD_DATA: Allowance(6, 0, 20_000),
}
ERRORS = {
    "refused": (Kind.OUTAGE, ConnectionRefusedError),
    "503": (Kind.OUTAGE, lambda: urllib.error.HTTPError("/", 503, "", {}, None)),
    "429": (Kind.OUTAGE, lambda: urllib.error.HTTPError("/", 429, "", {}, None)),
    "unknown": (Kind.OTHER, RuntimeError),
    "422": (Kind.INVALID_REQUEST, lambda: urllib.error.HTTPError("/", 422, "", {}, None)),
    "value": (Kind.BAD_DATA, ValueError),
    "later": (Kind.BAD_DATA, RetryLater),
}
FORMS = ("run", "async run", "worker", "batches", "async batches", "poll", "iteration")
ON_FAILURE = FailurePolicy.on_failure


@dataclass
class Call:
    numbers: list
    attempt: int
    began_s: float
    ended_s: float
    has_failed: bool


class LoggedWorld(World):
    def __init__(self, loop, scenario, failure_s):
        super().__init__(loop, scenario)
        self.log = []
        self.passed_s = defaultdict(lambda: math.inf)
        self._failure_s = failure_s

    @contextlib.contextmanager
    def call(self, records):
        """Yield the call's length. Its outcome is decided first, so it may succeed in an outage."""
        numbers, began_s = [one.value["number"] for one in records], self.now_s
        error = next(filter(None, (self.scenario.error(one, began_s) for one in numbers)), None)
        yield self._failure_s if error else self.scenario.success_s
        self.log.append(Call(numbers, records[0].attempt, began_s, self.now_s, bool(error)))
        if error:
            self.failures.update(numbers)
            raise error
        self.stored += numbers

    def watch_policy(self, monkeypatch):
        """Note when each record first fails after it has been passed."""

        def on_failure(policy, call, *rest):
            number = call.records[0].offset
            if (failing := policy.failing(call.records[0])) and policy.is_passed(failing):
                self.passed_s[number] = min(self.passed_s[number], self.now_s)
                first = next(one for one in self.log if number in one.numbers)
                later = (one for one in self.log if one.began_s >= first.ended_s)
                assert not all(one.has_failed for one in later)
            return ON_FAILURE(policy, call, *rest)

        monkeypatch.setattr(FailurePolicy, "on_failure", on_failure)

    def start(self, consumer, form):
        def handle(given):
            with self.call(given if "batches" in form else [given]) as seconds:
                lockstep.sleep(seconds)

        async def handle_async(given):
            with self.call(given if "batches" in form else [given]) as seconds:
                await asyncio.sleep(seconds)

        async def answer(record):
            try:
                await handle_async(record)
            except Exception as error:  # noqa: BLE001 any error fails the record
                consumer.nack(record, reason=error)
            else:
                consumer.ack(record)

        async def loop():
            if form == "iteration":
                async for record in consumer:
                    await answer(record)
            while form == "poll" and not self.ended_s:
                for record in await consumer.poll(0.5, max_records=1):
                    await answer(record)

        def run(runner, handler):
            if "batches" in form:
                return runner.run_batches(handler, 4, 100)
            return runner.run(handler, self.scenario.concurrency)

        if form in {"poll", "iteration"}:
            self._looping = asyncio.create_task(loop())
            return self._looping
        if "async" in form:
            return asyncio.create_task(run(consumer, handle_async))
        thread = lockstep.LockstepThread(lambda: run(lockstep.BlockingConsumer(consumer), handle))
        thread.start()
        return thread.ended

    async def feed_until_finished(self, running):
        await super().feed_until_finished(running)
        await asyncio.sleep(1)  # for the last poll


class Rules:
    """The two cases of waiting, and the gap."""

    def __init__(self, error, key_of, passed_s):
        self.passed_s = passed_s
        self.kind = ERRORS[error][0]
        self.is_rate_limit = error == "429"
        self.key_of = key_of
        self.key_since_s = {}
        self.has_failed = set()
        self.has_waited = set()
        self.finished = []
        self.enough = 3
        self.gap_s = 0
        self.end_row()

    def end_row(self):
        self.row = set()
        self.least_row = 0
        self.since_s = None
        self.dead = Counter()

    def on_success(self, call):
        self.finished += [False] * len(call.numbers)
        self.enough = 3 + sum(self.finished[-100:])
        for number in call.numbers:
            self.key_since_s.pop(self.key_of(number), None)
        self.gap_s = 0
        self.end_row()

    def period(self, now_s):
        _, from_ms, every_ms = SMALL[self.kind]
        return round(1000 * (now_s - self.since_s) - from_ms) // every_ms

    def waits(self, call):
        now_s = call.ended_s
        if self.since_s is None:
            self.since_s = now_s
        if len(call.numbers) > 1:
            return None
        (number,) = call.numbers
        is_bad_data = self.kind is Kind.BAD_DATA
        counts_once = is_bad_data or now_s >= self.passed_s[number]
        if number not in self.has_failed or (number in self.has_waited and not counts_once):
            self.has_failed.add(number)
            self.row.add(number)
        if self.kind is Kind.OUTAGE:
            since_s = self.key_since_s.setdefault(self.key_of(number), now_s)
            if self.is_rate_limit or round(now_s - since_s, 3) < HOUR_S:
                return True
        period = self.period(now_s)
        is_used_up = period < 0 or self.dead[period] >= SMALL[self.kind].letters
        if is_bad_data:
            return number in self.row and len(self.row) >= 3 and is_used_up
        return len(self.row) >= self.enough and is_used_up

    def on_dead_letter(self, call):
        self.finished.append(True)
        if self.kind is not Kind.BAD_DATA and len(self.row) >= self.enough:
            self.row.add(call.numbers[0])
        self.dead[self.period(call.ended_s)] += call.numbers[0] in self.row
        self.gap_s = 0


def draw(seed):
    rng = random.Random(seed)
    error = rng.choice(list(ERRORS))
    count = rng.choice((3, 12, 30, 60))
    began_s = rng.choice((0, 0.2))
    ended_s = began_s + rng.choice((2, 9, 25, 45))
    share = rng.choice((0.1, 0.5, 1, 1))
    failing = {number for number in range(count) if rng.random() < share}
    every_s = rng.choice((0, 0, 0.5))
    lucky_s = sorted(rng.uniform(began_s, ended_s) for _ in range(rng.choice((0, 1, 3))))

    def error_of(number, now_s):
        if number not in failing or not began_s <= now_s < ended_s:
            return None
        if lucky_s and lucky_s[0] <= now_s:  # one call gets through
            del lucky_s[0]
            return None
        return ERRORS[error][1]()

    scenario = Scenario(
        count,
        error_of,
        keys=rng.choice((0, 1, 3, count)),
        sent_at_s=lambda number: number * every_s,
        concurrency=rng.choice((1, 4, 16)),
        success_s=rng.choice((0.002, 0.05, 1.5)),
        partitions=1,
    )
    failure_s = rng.choice((0.002, scenario.success_s))
    return error, scenario, failure_s, rng.choice(("exclusive", "exclusive", "shared"))


def check(seed, form, monkeypatch):
    monkeypatch.setattr(allowances, "ALLOWANCES", SMALL)
    error, scenario, failure_s, mode = draw(seed)
    with virtual_loop(1, seed) as loop:
        world = LoggedWorld(loop, scenario, failure_s)
        world.watch_policy(monkeypatch)
        world.run(form, mode)
    has_key_order = mode != "shared" and scenario.keys > 0
    rules = Rules(
        error, scenario.key_of if has_key_order else lambda number: number, world.passed_s
    )
    calls_of = defaultdict(list)
    for call in world.log:
        for number in call.numbers:
            calls_of[number].append(call)
    is_serial = scenario.concurrency == 1 or ("run" not in form and form != "worker")
    has_batches = any(len(call.numbers) > 1 and call.has_failed for call in world.log)
    for before, call in itertools.pairwise([None, *world.log]):
        if is_serial and rules.gap_s:
            assert call.began_s >= before.began_s + rules.gap_s - 0.0015, (call, rules.gap_s)
        if not call.has_failed:
            rules.on_success(call)
            continue
        expected = rules.waits(call)
        if expected is None:
            continue
        own = calls_of[call.numbers[0]]
        later = own[own.index(call) + 1 :]
        if later and len(later[0].numbers) > 1:
            continue  # the log has only the attempt of a batch's first record
        has_waited = bool(later) and later[0].attempt == call.attempt
        # A batch that waits whole counts as a row of failures, so its records may wait earlier.
        if not (has_batches and rules.kind is Kind.OUTAGE and has_waited):
            assert has_waited == expected, (error, mode, call, vars(rules))
        (rules.has_waited.add if has_waited else rules.has_waited.discard)(call.numbers[0])
        if has_waited and (rules.kind is Kind.OUTAGE or call.numbers[0] in rules.row):
            rules.gap_s = min(max(2 * rules.gap_s, 0.01), 5)
        elif not later:
            assert call.attempt == 4
            assert call.numbers[0] in world.dead
            rules.on_dead_letter(call)
    assert sorted([*set(world.stored), *world.dead]) == list(range(scenario.count))
    assert not has_key_order or world.out_of_order == []


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed


@pytest.mark.parametrize("seed", range(21))
def test_the_consumer_follows_the_rules(seed, monkeypatch):
    check(seed, FORMS[seed % len(FORMS)], monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("first", range(100, 520, 35))
def test_more_seeds(first, monkeypatch):
    for seed in range(first, first + 35):
        check(seed, FORMS[seed % len(FORMS)], monkeypatch)
