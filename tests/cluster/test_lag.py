"""Lag on a cluster of three brokers, where every view of it must give the same true number."""

import json
import random
import re
import time
from contextlib import suppress
from itertools import count

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.services.console import diagnosis
from ringlog.services.console.overview import Monitor
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from tests.fixtures.clients import read
from tests.fixtures.waiting import until

IN_2020_MS = 1_590_000_000_000
_numbers = count()


class Abort(Exception):
    pass


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        yield running


class Stream:
    """A new topic, and a group of the same name that reads it from its start."""

    def __init__(self, cluster, admin):
        self.address, self.admin, self.name = cluster.address, admin, f"t{next(_numbers)}"
        admin.create_topic(self.name)
        admin.reset_group(self.name, self.name, "earliest", create=True)

    def member(self, group_id=None, **settings):
        group_id = group_id or self.name
        return Consumer(self.name, group_id=group_id, bootstrap_servers=self.address, **settings)

    def send(self, records, **options):
        with BatchProducer(self.address) as producer:
            for _ in range(records):
                producer.send(self.name, b"x", **options)

    def transact(self, *transactions):
        """Run a transaction for each number of records, and abort it if that is negative."""
        with BatchProducer(self.address, transactional_id=self.name) as producer:
            for records in transactions:
                with suppress(Abort), producer.transaction() as transaction:
                    for _ in range(abs(records)):
                        sent = transaction.send(self.name, b"x")
                    if records < 0:
                        producer.flush()
                        raise Abort(sent)
        until(lambda: not self.admin.describe_topic(self.name).partitions[0].held_back)

    def fail_and_redrive(self, group_id):
        """Let a group reject all that it has not finished, and send those records back to it."""
        with self.member(group_id) as consumer:
            consumer.run(consumer.reject, until_end=True)
        until(lambda: not self.admin.describe_group(group_id).partitions[0].parking)
        return self.admin.redrive(self.name, group_id).redriven

    def work(self):
        records = []
        with self.member() as consumer:
            consumer.run(records.append, until_end=True)
        return len(records)

    def row(self):
        """Return the group's progress, once the coordinator has it from the partition's leader."""

        def counted():
            row = self.admin.describe_group(self.name).partitions[0]
            return row if row.lag_seconds >= 0 and row.is_lag_exact else None

        return until(counted)


@pytest.fixture
def stream(cluster):
    with Admin(cluster.address) as admin:
        yield Stream(cluster, admin)


def run(capsys, stream, *arguments):
    capsys.readouterr()
    assert main([*arguments, "-b", stream.address]) == 0
    return capsys.readouterr().out


def test_markers_and_aborted_records_are_no_work(stream, capsys):
    now = [1000.0]
    monitor = Monitor(stream.admin, lambda: now[0])

    def sample():
        now[0] += 1
        monitor.refresh()
        return monitor.latest()

    sample()
    stream.transact(*[1] * 20, -5)
    assert stream.row().high_watermark == 46
    assert json.loads(run(capsys, stream, "group", "describe", stream.name, "--json"))["lag"] == 20
    preview = run(capsys, stream, "topic", "delete", stream.name, "--dry-run")
    assert "with 20 records" in preview
    assert "would lose 20 unprocessed records" in preview
    topic = sample().topics[stream.name]
    assert (topic.records, topic.rate) == (20, 20)
    with stream.member() as consumer:
        assert sum(consumer.lag().values()) == 20
    assert stream.work() == 20
    group = sample().groups[stream.name]
    assert (group.info.lag, group.rate) == (0, 20)


def test_acked_records_behind_a_stuck_one_are_no_lag(stream, capsys):
    stream.send(63)
    with stream.member() as consumer:
        for record in read(consumer, 63)[1:]:
            consumer.ack(record)
        until(lambda: stream.row().lag == 1)
        assert sum(consumer.lag().values()) == 1
        assert re.search(
            r"lag 1, ok.*oldest.* \d+s",
            run(capsys, stream, "group", "describe", stream.name),
            re.DOTALL,
        )


def test_a_redrive_is_lag_only_for_its_group(stream):
    stream.send(5)
    assert stream.work() == 5
    assert stream.fail_and_redrive("other") == 5
    assert (stream.row().lag, stream.row().lag_seconds) == (0, 0)
    assert stream.admin.describe_group("other").lag == 5


def test_a_backfill_has_waited_since_it_arrived_also_after_a_restart(cluster, stream):
    began_s = time.time()
    stream.send(3, timestamp_ms=IN_2020_MS)
    sent_s = time.time()
    time.sleep(2)
    stream.send(3, timestamp_ms=IN_2020_MS)
    for _ in range(2):
        least_s = time.time() - sent_s
        assert least_s - 0.01 <= stream.row().lag_seconds <= time.time() - began_s + 1
        cluster.restart()


def test_a_group_that_gains_has_a_time_to_catch_up(stream):
    stream.send(100)
    with stream.member() as consumer:
        records = iter(read(consumer, 100))

        def work_slowly():
            consumer.ack(next(records))
            time.sleep(0.15)
            return stream.admin.describe_group(stream.name).catch_up_seconds > 0

        assert stream.admin.describe_group(stream.name).catch_up_seconds == -1
        until(work_slowly)


def test_a_pause_is_no_stall_and_nor_is_the_time_after_it(stream, monkeypatch):
    monkeypatch.setattr(diagnosis, "STALLED_AFTER_S", 1)
    is_down, handled = [True], []

    def state():
        return diagnosis.diagnose(stream.admin.describe_group(stream.name)).state

    def is_paused():
        return any(one.is_paused for one in stream.admin.describe_group(stream.name).members)

    stream.send(50)
    with stream.member() as consumer:

        def step():
            for record in consumer.poll(max_records=1, timeout=0.1):
                if is_down[0]:
                    consumer.nack(record, reason=ConnectionError("the database is down"))
                else:
                    handled.append(record)
                    if record.offset:  # the committed offset stays where it was
                        consumer.ack(record)
            return is_paused()

        until(step)
        until(lambda: step() and stream.row().stalled_seconds > 2)
        assert state() == "failing"
        recovered_s = time.monotonic()
        is_down[0] = False
        until(lambda: not step())
        until(lambda: stream.row().stalled_seconds <= time.monotonic() - recovered_s)
        until(lambda: state() == "stalled")


@pytest.mark.parametrize("seed", range(2))
def test_the_lag_is_what_a_handler_then_receives(cluster, stream, seed):
    rng = random.Random(seed)

    def finish_some():
        with stream.member() as consumer:
            for record in read(consumer, min(stream.row().lag, 6)):
                if rng.random() < 0.6:
                    consumer.ack(record)

    def rewind():
        offset = rng.randint(0, stream.row().committed)
        stream.admin.reset_group(stream.name, stream.name, {0: offset})

    steps = [
        lambda: stream.send(rng.randint(1, 9)),
        lambda: stream.transact(*rng.choices([1, 2, 3, -1, -4], k=4)),
        lambda: stream.transact(*rng.choices([1, -2], k=2)),
        lambda: stream.fail_and_redrive(f"other-{stream.name}"),
        lambda: stream.admin.transfer_leader(stream.name, 0, rng.randint(1, 3)),
        finish_some,
        rewind,
    ]
    stream.send(4)
    stream.fail_and_redrive(stream.name)
    for has_restart in (False, True):
        for step in rng.sample(steps, len(steps)):
            step()
        if has_restart:
            cluster.restart()
        assert stream.row().lag == stream.work()
        assert stream.row().lag == 0


def test_without_a_majority_the_groups_are_unknown(cluster, stream):
    stream.send(3)
    with Admin(cluster.address, request_timeout_ms=3_000) as admin:
        monitor = Monitor(admin)
        assert monitor.latest().total("lag").isdigit()
        cluster.kill(2)
        cluster.kill(3)
        try:

            def sample():
                monitor.refresh()
                return "group" in monitor.latest().unknown

            until(sample)
            overview = monitor.latest()
            assert [overview.total(one) for one in ("produced", "consumed", "lag")] == ["?"] * 3
            assert any("Cannot list the groups" in one.text for one in overview.gaps)
        finally:
            cluster.restart()
