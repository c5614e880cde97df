"""Ordinary incidents, with the default settings."""

import asyncio
import json
import logging
import os
import re
import signal
import urllib.error
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, EndNotReached
from ringlog.client.group.failures.allowances import ALLOWANCES
from tests.features.failures.test_long_outages import outcome
from tests.features.failures.test_scenarios import Declined, always, down, http
from tests.features.failures.variants import BOTH_FORMS, long
from tests.features.failures.world import Scenario, World, virtual_loop
from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, member
from tests.fixtures.waiting import until
from tests.repo.source_tree import ROOT


class Watched(World):
    """Runs for the scenario's patience, or until `enough` records are stored."""

    enough = None

    def start(self, consumer, form):
        self.consumer = consumer
        return super().start(consumer, form)

    async def feed_until_finished(self, running):
        scenario = self.scenario
        unsent = list(range(scenario.count))
        while (
            self.now_s < scenario.patience_s
            and len(self.stored) != self.enough
            and not running.done()
        ):
            due = [one for one in unsent if scenario.sent_at_s(one) <= self.now_s]
            del unsent[: len(due)]
            for start in range(0, len(due), 1_000):
                self._send(due[start : start + 1_000])
            await asyncio.sleep(0.5)
        self.health = self.consumer.health()
        self.dead = sorted(json.loads(one.value)["number"] for one in self.dead_letters())


def until_stored(count):
    return type("UntilStored", (Watched,), {"enough": count})


def test_the_reference_has_the_table_of_allowances():
    page = (ROOT / "docs/reference/failures.md").read_text()
    rows = re.findall(r"\| ([\d,]+) \| ([^|]+) \| ([^|]+) \|\n", page)
    times_ms = {"the start": 0, "30 s": 30_000, "5 minutes": 300_000, "10 minutes": 600_000}
    times_ms |= {"1 hour": 3_600_000, "hour": 3_600_000}
    table = [
        (int(count.replace(",", "")), times_ms[one], times_ms[other]) for count, one, other in rows
    ]
    assert table == list(ALLOWANCES.values())


@pytest.mark.parametrize("status", [503, 429])
@pytest.mark.parametrize(("form", "mode"), [("run", "ordered"), ("async run", "shared")])
def test_healthy_tenants_pass_one_that_is_down(form, mode, status):
    error = always(range(300), http(status))
    scenario = Scenario(310, error, keys=310, concurrency=16, success_s=0.05, patience_s=15)
    world = outcome(scenario, form, mode, until_stored(10))
    assert (sorted(world.stored), world.dead) == (list(range(300, 310)), [])


@pytest.mark.parametrize("form", ["async run", long("async batches")])
@pytest.mark.parametrize("error", [Declined, ValueError])
def test_good_records_pass_a_long_run_of_bad_ones(form, error):
    scenario = Scenario(1_510, always(range(1_500), error), keys=1_510, patience_s=60)
    assert len(outcome(scenario, form, kind=until_stored(10)).stored) == 10


@BOTH_FORMS
def test_good_records_pass_values_that_cannot_be_decoded(form):
    error = always(range(2_500), ValueError)
    scenario = Scenario(2_510, error, keys=2_510, in_deserializer=True, patience_s=10)
    assert len(outcome(scenario, form, kind=until_stored(10)).stored) == 10


def test_a_rate_limit_makes_no_dead_letter_and_few_refusals():
    class TwoASecond(World):
        free_s = 0

        def _store(self, records, is_batch):
            if self.now_s < self.free_s - 1:
                self.calls += 1
                raise urllib.error.HTTPError("/", 429, "", {"Retry-After": "1"}, None)
            self.free_s = max(self.free_s, self.now_s) + 0.5
            super()._store(records, is_batch)

    scenario = Scenario(120, down(0), keys=120, concurrency=16, success_s=0.3)
    world = outcome(scenario, "async run", kind=TwoASecond)
    assert world.dead == []
    assert world.calls < 4 * 120
    assert world.stored_s < 100


@pytest.mark.parametrize("down_s", [90, long(720)])
def test_ignored_events_do_not_end_the_wait_of_the_others(down_s):
    error = down(down_s, only=range(0, 1_000, 2))
    scenario = Scenario(
        40, error, keys=40, sent_at_s=lambda at: at * 2, patience_s=1.3 * down_s + 30
    )
    assert outcome(scenario, "async run").dead == []


@pytest.mark.parametrize(
    ("error", "settings"),
    [(RuntimeError, {}), (ConnectionRefusedError, {"max_pause_ms": 15_000})],
    ids=["bad records", "dead hosts"],
)
def test_failing_records_do_not_keep_each_other_waiting_on_a_quiet_topic(error, settings):
    scenario = Scenario(
        52,
        always(range(40), error),
        sent_at_s=lambda number: 4 * max(0, number - 39),
        settings=settings,
        concurrency=4,
        patience_s=55,
    )
    world = outcome(scenario, "async run", kind=Watched)
    assert world.dead == list(range(40))
    assert sorted(world.stored) == list(range(40, 52))


def test_a_job_ends_soon_after_a_few_successes_have_followed_its_bad_records():
    class Job(World):
        def start(self, consumer, _form):
            async def handle(record):
                await asyncio.sleep(0.02)
                self._store([record], is_batch=False)

            self._send(range(self.scenario.count))
            self._send = lambda _: None
            return asyncio.create_task(consumer.run(handle, 4, until_end=True))

    world = outcome(Scenario(50, always(range(20, 40), RuntimeError)), "", kind=Job)
    assert (len(world.stored), len(world.dead_letters())) == (30, 20)
    assert world.now_s < 20


def test_a_record_that_has_waited_for_a_minute_shows_in_the_health():
    states = []
    for patience_s in (50, 70):
        scenario = Scenario(5, always([1], TimeoutError), patience_s=patience_s)
        states.append(outcome(scenario, "async run", kind=Watched).health)
    assert [one.state for one in states] == ["ok", "waiting"]
    assert "offset 1 of" in states[1].why
    assert "TimeoutError" in states[1].why


def test_waiting_records_get_a_quarter_of_the_time():
    class Slow(Watched):
        wasted_s = 0

        def start(self, consumer, _form):
            self.consumer = consumer
            return asyncio.create_task(consumer.run(self.handle))

        async def handle(self, record):
            number = record.value["number"]
            is_retry = number in self.failures
            await asyncio.sleep(1 if number < 10 else 0.05)
            self.wasted_s += is_retry
            self._store([record], is_batch=False)

    scenario = Scenario(2_000, always(range(10), TimeoutError), keys=2_000, patience_s=50)
    assert 5 <= outcome(scenario, "async run", kind=Slow).wasted_s <= 13


def test_a_keys_success_ends_its_hour():
    """Record 0 uses up the key's time, and record 2 fails when that is long over."""

    def error(number, now_s):
        return ConnectionError() if number == 0 or (number == 2 and now_s < 28) else None

    scenario = Scenario(
        3, error, keys=1, sent_at_s=(0, 0, 20).__getitem__, settings={"max_pause_ms": 10_000}
    )
    assert outcome(scenario, "async run").dead == [0]


@pytest.mark.parametrize(
    ("count", "bad", "error"),
    [
        (330, range(20, 170), http(404)),
        (330, [*range(0, 327, 3), 327, 328, 329], http(404)),
        (20, range(2, 18, 3), ConnectionRefusedError),
    ],
    ids=["a run", "scattered", "dead hosts"],
)
def test_a_job_ends_although_only_bad_records_are_left(count, bad, error):
    """They are more than the job's allowance, but others have succeeded since they failed."""

    class Job(World):
        def start(self, consumer, _form):
            async def handle(record):
                await asyncio.sleep(0.002)
                self._store([record], is_batch=False)

            self._send(range(self.scenario.count))
            self._send = lambda _: None
            return asyncio.create_task(consumer.run(handle, until_end=True))

    world = outcome(Scenario(count, always(bad, error)), "", kind=Job)
    assert sorted(world.stored) == sorted(set(range(count)) - set(bad))
    assert len(world.dead_letters()) == len(set(bad))


def test_a_commit_of_offsets_ends_the_hour_of_a_key():
    class Committing(World):
        def start(self, consumer, _form):
            async def loop():
                async for record in consumer:
                    try:
                        self._store([record], is_batch=False)
                    except ConnectionError as error:
                        consumer.nack(record, reason=error)
                    else:
                        await consumer.commit({(TOPIC, 0): record.offset + 1})

            return asyncio.create_task(loop())

    def error(number, now_s):
        """Records 0 and 2 have the same key."""
        return ConnectionError() if now_s < (1, 0, 28)[number] else None

    scenario = Scenario(
        3, error, keys=2, sent_at_s=(0, 0, 20).__getitem__, settings={"max_pause_ms": 10_000}
    )
    assert outcome(scenario, "", kind=Committing).dead == []


def test_an_output_ends_the_hour_of_a_key_before_it_is_stored(broker):
    """Record 0 uses up the key's time, and record 2 fails right after record 1 has succeeded."""
    attempts = []

    def handle(record):
        if record.offset == 2:
            attempts.append(record.attempt)
        if record.offset == 0 or attempts == [1]:
            raise ConnectionError
        return b"a result"

    make_topic(broker.address, TOPIC, 0)
    make_topic(broker.address, "results", 0)
    with BatchProducer(broker.address) as producer:
        producer.send_many(TOPIC, [b"0", b"1", b"2"], keys=[b"k"] * 3)
    with member(broker.address, max_pause_ms=200) as consumer:
        consumer.run(handle, output="results", until_end=True)
    assert attempts == [1, 1]


def test_a_key_that_has_had_its_hour_waits_no_more():
    scenario = Scenario(
        3, down(99), keys=1, sent_at_s=lambda at: 15 * at, settings={"max_pause_ms": 10_000}
    )
    assert outcome(scenario, "async run").ended_s < 37


def test_a_batch_with_a_record_that_always_times_out_is_halved_after_three_seconds():
    sizes = []

    class Sized(Watched):
        enough = 7

        def _store(self, records, is_batch):
            sizes.append((self.now_s >= 3, len(records)))
            super()._store(records, is_batch)

    world = outcome(
        Scenario(8, always([0], TimeoutError), patience_s=300), "async batches", kind=Sized
    )
    assert sorted(world.stored) == list(range(1, 8))
    assert {size for is_late, size in sizes if not is_late} == {8}
    assert [size for is_late, size in sizes if is_late][:4] == [8, 4, 2, 1]


def test_batches_are_full_again_after_a_server_has_flapped():
    def error(_number, now_s):
        return ConnectionError() if now_s < 20 and (now_s < 8 or world.stored) else None

    with virtual_loop(1) as loop:
        world = World(loop, Scenario(3_000, error))
        world.run("async batches", "ordered")
    assert sorted(world.stored) == list(range(3_000))
    assert world.calls < 60


def test_batches_go_on_while_one_key_in_a_hundred_is_down():
    scenario = Scenario(2_000, always(range(0, 2_000, 100), TimeoutError), keys=100, patience_s=150)
    assert len(outcome(scenario, "async batches", kind=until_stored(1_980)).stored) == 1_980


def test_unanswered_records_wait_like_any_others():
    class Silent(Watched):
        def start(self, consumer, _form):
            async def loop():
                async for record in consumer:
                    if self.now_s > 150:
                        self.stored.append(record.value["number"])
                        consumer.ack(record)

            self.consumer = consumer
            return asyncio.create_task(loop())

    settings = {"ack_timeout_ms": 10_000}
    world = outcome(Scenario(50, down(0), settings=settings, patience_s=140), "", kind=Silent)
    assert (world.dead, world.health.state) == ([], "waiting")
    assert "not acknowledged within" in world.health.why


@pytest.mark.parametrize(
    ("error", "seconds", "letters", "partitions"),
    [
        (ConnectionError, 300, 0, 1),
        (http(429), 300, 0, 1),
        (Declined, 60, 100, 1),
        (Declined, 60, 100, 3),
    ],
)
def test_when_a_job_ends(error, seconds, letters, partitions):
    class Job(Watched):
        def start(self, consumer, _form):
            self.consumer = consumer
            self._send(range(self.scenario.count))
            self._send = lambda _: None
            return asyncio.create_task(consumer.run(self.handle, until_end=True))

        def handle(self, record):
            self._store([record], is_batch=False)

    with virtual_loop(partitions) as loop:
        world = Job(loop, Scenario(150, down(999, error), partitions=partitions, patience_s=400))
        with pytest.raises(EndNotReached, match="no call has succeeded"):
            world.run("", "ordered")
        assert seconds <= world.now_s < seconds + 30
    assert len(world.dead) == letters


def test_each_resume_grants_one_allowance(broker):
    def poll_until(letters):
        def is_reached():
            for record in consumer.poll(0.05):
                consumer.nack(record, reason=ConnectionError())
            return (
                admin.count_dead_letters(TOPIC, GROUP) == letters
                and consumer.health().state == "waiting"
            )

        until(is_reached)

    make_topic(broker.address, TOPIC, 25)
    with (
        member(broker.address, max_attempts=2) as consumer,
        Admin(broker.address) as admin,
    ):
        for letters in (0, 10):
            poll_until(letters)
            admin.resume_group(GROUP)
        poll_until(20)


def test_the_resume_that_ends_a_pause_grants_no_allowance(broker):
    attempts = []

    def nack_more(count):
        def is_reached():
            for record in consumer.poll(0.05):
                attempts.append(record.attempt)
                consumer.nack(record, reason=Declined())
            return len(attempts) >= wanted

        wanted = len(attempts) + count
        until(is_reached)

    make_topic(broker.address, TOPIC, 20)
    with (
        member(broker.address, max_attempts=2) as consumer,
        Admin(broker.address) as admin,
    ):
        nack_more(40)
        before = admin.count_dead_letters(TOPIC, GROUP)
        admin.pause_group(GROUP, wait=False)
        until(lambda: not (consumer.poll(0) or consumer.assignment))
        admin.resume_group(GROUP)
        nack_more(45)
        assert admin.count_dead_letters(TOPIC, GROUP) <= before + 2, "only the first two"


def test_a_cancelled_call_is_logged(broker, caplog):
    async def handle(record):
        if record.attempt == 1:
            raise asyncio.CancelledError

    async def main():
        settings = {"bootstrap_servers": broker.address, "group_id": GROUP, "retry_backoff_ms": 1}
        async with AsyncConsumer(TOPIC, **settings) as consumer:
            await consumer.run(handle, until_end=True)

    make_topic(broker.address, TOPIC, 1)
    asyncio.run(main())
    (entry,) = [one for one in caplog.records if "was cancelled" in one.getMessage()]
    assert entry.levelno == logging.WARNING


def test_a_broken_pool_ends_the_run_and_the_group_finds_the_record(broker):
    done = set()

    def handle(record):
        if record.offset == 2:
            os.kill(pool.submit(os.getpid).result(), signal.SIGKILL)
            until(lambda: pool._broken)
        pool.submit(int).result()
        done.add(record.offset)

    make_topic(broker.address, TOPIC, 5)
    runs = 0
    while len(done) < 4 and (runs := runs + 1) < 12:
        with (
            ProcessPoolExecutor(1) as pool,
            member(broker.address, max_attempts=2, retry_backoff_ms=1) as consumer,
        ):
            try:
                consumer.run(handle, until_end=True)
            except BrokenExecutor:
                continue
    assert (done, runs > 1) == ({0, 1, 3, 4}, True)
    with Admin(broker.address) as admin:
        until(lambda: admin.count_dead_letters(TOPIC, GROUP) == 1)
