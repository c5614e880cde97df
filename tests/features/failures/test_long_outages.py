"""Long outages, runs of HTTP errors, and rate limits."""

import email.utils
import sqlite3
import time
import urllib.error
from contextlib import closing

import httpx
import pytest
import redis

from ringlog.client import InvalidArgument
from ringlog.client.group.failures.causes import Cause, cause_of, diagnose
from tests.features.failures.test_scenarios import always, down, http
from tests.features.failures.variants import BOTH_FORMS, RUN_IN_GATE, long
from tests.features.failures.world import Scenario, World, virtual_loop, worker_settings


def outcome(scenario, form, mode="ordered", kind=World):
    with virtual_loop(1) as loop:
        loop.delays_ms = (5,)
        return kind(loop, scenario).run(form, mode)


@pytest.mark.parametrize("down_s", [120, pytest.param(3_500, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("form", "mode", "error", "settings", "most_dead"),
    [
        ("run", "ordered", ConnectionError, {}, 0),
        ("async batches", "ordered", http(503), {}, 0),
        ("async run", "shared", ConnectionError, {"max_attempts": 2}, 0),
        ("async run", "ordered", ConnectionError, {"max_attempts": 1}, 45),
    ],
)
def test_an_outage_of_up_to_an_hour(form, mode, error, settings, most_dead, down_s):
    scenario = Scenario(120, down(down_s, error), 10, settings=settings, patience_s=down_s + 150)
    world = outcome(scenario, form, mode)
    assert len(world.dead) <= most_dead
    assert mode == "shared" or world.out_of_order == []


def test_a_worker_outlasts_five_minutes():
    assert outcome(Scenario(15, down(320), patience_s=360), "worker").dead == []


@pytest.mark.parametrize(
    ("form", "settings"), [("batches", {"pause_on_outage": False}), ("async run", {})]
)
def test_after_max_pause_ms_no_allowance_is_left_to_wait_for(form, settings):
    world = outcome(Scenario(15, down(3_600), settings=settings | {"max_pause_ms": 30_000}), form)
    assert len(world.dead) == 15
    assert 30 < world.ended_s < 200


@BOTH_FORMS
@pytest.mark.parametrize("status", [400, 409, 422])
def test_invalid_requests_at_the_end_wait_for_half_a_minute(form, status):
    scenario = Scenario(20, always(range(10, 20), http(status)), patience_s=70)
    world = outcome(scenario, form)
    assert world.dead == list(range(10, 20))
    assert world.ended_s > 30


@BOTH_FORMS
def test_a_relapse_costs_no_record(form):
    class Relapsing(World):
        def _store(self, records, is_batch):
            if self.stored and self.now_s < 55:
                raise ConnectionError
            super()._store(records, is_batch)

    assert outcome(Scenario(40, down(15)), form, kind=Relapsing).dead == []


def test_one_success_does_not_end_an_outage():
    class Flapping(World):
        def _store(self, records, is_batch):
            if self.stored and self.now_s < 20:
                raise urllib.error.HTTPError("/", 500, "", {}, None)
            super()._store(records, is_batch)

    assert outcome(Scenario(8, down(3, http(500))), "async run", kind=Flapping).dead == []


@BOTH_FORMS
@pytest.mark.parametrize(("status", "count"), [(404, 100), (404, 5), (400, 100), (422, 11)])
def test_an_unbroken_run_of_http_errors_waits(form, status, count):
    assert outcome(Scenario(count, down(20, http(status))), form).dead == []


@BOTH_FORMS
@pytest.mark.parametrize(("status", "count"), [(503, 3), long(429, 3), (404, 3), long(422, 11)])
def test_a_short_backoff_shortens_no_wait(form, status, count, caplog):
    scenario = Scenario(count, down(20, http(status)), settings={"retry_backoff_ms": 100})
    assert outcome(scenario, form).dead == []
    (warning,) = [one for one in caplog.messages if "has slowed down" in one]
    assert "max_pause_ms in a test" in warning


@RUN_IN_GATE
def test_a_deploy_at_the_last_three_records_costs_none(form):
    deploy = down(120, http(404), since_s=1)
    scenario = Scenario(20, deploy, sent_at_s=lambda at: 0 if at < 17 else 2)
    assert outcome(scenario, form).dead == []


def rate_limited(period_s, status=429, headers=None):
    class Limited(World):
        allowed_s = 0

        def _store(self, records, is_batch):
            if self.now_s < self.allowed_s:
                self.calls += 1
                raise urllib.error.HTTPError("/", status, "", headers or {}, None)
            self.allowed_s = self.now_s + period_s
            super()._store(records, is_batch)

    return Limited


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize(
    ("limit", "calls", "seconds"),
    [((1,), 25, 6), ((1, 503), 25, 8), ((30,), 46, 135), ((20, 429, {"Retry-After": "20"}), 7, 62)],
)
def test_a_rate_limit_does_not_split_batches(limit, calls, seconds, mode):
    scenario = Scenario(2_000, down(0), keys=10)
    world = outcome(scenario, "batches", mode, rate_limited(*limit))
    assert len(world.stored) == 2_000
    assert world.calls <= calls
    assert world.stored_s <= seconds
    assert mode == "shared" or world.out_of_order == []


def test_a_batch_waits_whole():
    world = outcome(Scenario(20, down(10, http(429))), "async batches")
    assert world.failures == dict.fromkeys(range(20), world.calls - 1)


@BOTH_FORMS
@pytest.mark.parametrize("status", [429, 503])
def test_a_bad_row_is_found_under_a_rate_limit(form, status):
    world = outcome(Scenario(40, always([13], ValueError)), form, kind=rate_limited(1, status))
    assert world.dead == [13]
    assert world.calls < 250


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize(("error", "seconds"), [(TimeoutError, 200), (http(429), 300)])
def test_a_batch_that_fails_for_its_size_gets_through(error, seconds, mode):
    class Small(World):
        def _store(self, records, is_batch):
            if len(records) > 150:
                raise error()
            super()._store(records, is_batch)

    world = outcome(Scenario(1_000, down(0), patience_s=seconds), "async batches", mode, Small)
    assert sorted(world.stored) == list(range(1_000))


def test_retry_after_delays_one_record_and_not_the_others():
    def busy():
        return urllib.error.HTTPError("/", 429, "", {"Retry-After": "20"}, None)

    world = outcome(Scenario(5, down(19, busy, only=[1])), "async run")
    assert world.stored == [0, 2, 3, 4, 1]
    assert world.calls == 6


@BOTH_FORMS
@pytest.mark.parametrize("header", ["86400", "0", "Wed, 21 Oct 2015 07:28:00 GMT"])
def test_an_extreme_retry_after_neither_hangs_nor_spins(form, header):
    def busy():
        return urllib.error.HTTPError("/", 503, "", {"Retry-After": header}, None)

    world = outcome(
        Scenario(20, down(5, busy), settings={"max_pause_ms": 10_000}, patience_s=20), form
    )
    assert world.dead == []
    assert world.calls < 30


def test_forms_of_retry_after():
    def wait_ms(text):
        response = httpx.Response(503, headers={"retry-after": text})
        error = httpx.HTTPStatusError("", request=None, response=response)
        return diagnose(RuntimeError(error), ())[1].retry_after_ms

    assert [wait_ms(one) for one in ("7", "0.5", "-1", "soon", "inf")] == [7_000, 500, 0, 0, 0]
    assert 500_000 < wait_ms(email.utils.formatdate(time.time() + 600, usegmt=True)) <= 600_001


def test_a_database_that_cannot_write_is_unreachable():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("pragma query_only = on")
        with pytest.raises(sqlite3.OperationalError) as raised:
            database.execute("create table orders (id)")
    full_disk = redis.ResponseError("MISCONF Errors writing to the AOF file")
    for error in (raised.value, redis.ReadOnlyError(), redis.OutOfMemoryError(), full_disk):
        assert cause_of(error, ()) is Cause.UNREACHABLE
    assert cause_of(redis.ResponseError("WRONGTYPE"), ()) is Cause.UNKNOWN


def test_the_read_ahead_of_large_records_is_limited():
    class Large(World):
        padding = b" " * 9_000
        furthest = 0

        def _deserialize(self, data):
            value = super()._deserialize(data)
            if self.now_s < 2:
                self.furthest = max(self.furthest, value["number"])
            return value

        def _send(self, numbers):
            for start in range(0, len(numbers), 100):
                super()._send(numbers[start : start + 100])

        def _store(self, records, is_batch):
            if self.now_s < 2:
                raise ConnectionError
            super()._store(records, is_batch)

    world = outcome(Scenario(2_500, down(0), in_deserializer=True), "async run", kind=Large)
    assert 0 < world.furthest < 2_000


def test_the_workers_flag_needs_a_pause():
    with pytest.raises(InvalidArgument, match="--pause-on has no effect"):
        worker_settings({"pause_on": [OSError], "max_pause_ms": 0})
