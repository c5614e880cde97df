"""An operator pauses a group, sees what a reset would do, resets it and resumes it."""

import asyncio
import contextlib
import json
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import confluent_kafka as kafka
import pytest

from ringlog.client import (
    Admin,
    AsyncConsumer,
    Consumer,
    EndNotReached,
    GroupNotEmpty,
    InvalidRequest,
    Output,
    UnknownGroup,
)
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, broker_with_topic, member, read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@contextlib.contextmanager
def running(consumer, handler, **options):
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(consumer.run, handler, **options)
        try:
            yield consumer
        finally:
            consumer.close()
            run.result()


@pytest.mark.parametrize("mode", ["ordered", "exclusive", "shared"])
def test_a_pause_waits_for_the_running_call_and_allows_an_exact_reset(tmp_path, mode, caplog):
    seen = []
    is_running = threading.Event()
    may_finish = threading.Event()

    def handle(record):
        if len(seen) == 20:
            is_running.set()
            may_finish.wait()
        seen.append((int(record.value), record.attempt))

    with (
        broker_with_topic(tmp_path, partitions=2, records=100) as address,
        Admin(address) as admin,
        running(member(address, group_mode=mode), handle) as consumer,
        ThreadPoolExecutor(1) as pool,
    ):
        try:
            assert is_running.wait(30)
            pausing = pool.submit(admin.pause_group, GROUP, reason="wrong prices")
            until(lambda: "wrong prices" in consumer.health().why)
            count = partial(admin.preview_reset, GROUP, TOPIC, "earliest", wait=False)
            until(lambda: count().busy.startswith("one call is running"))
            assert not pausing.done()
        finally:
            may_finish.set()
        assert pausing.result().reason == "wrong prices"
        assert len(seen) == 21
        assert admin.describe_group(GROUP).lag == 79

        preview = admin.preview_reset(GROUP, TOPIC, "earliest")
        assert (preview.repeated, preview.skipped, preview.is_exact) == (21, 0, True)
        assert admin.preview_reset(GROUP, TOPIC, "latest").skipped == 79
        admin.reset_group(GROUP, TOPIC, {0: 0})
        again = [value for value, _ in seen if value % 2 == 0]
        assert len(seen) == 21
        admin.resume_group(GROUP)
        until(lambda: admin.describe_group(GROUP).lag == 0)
    assert Counter(seen) == Counter((value, 1) for value in [*range(100), *again])
    assert "group billing is paused since" in caplog.text
    assert "group billing has been resumed" in caplog.text


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_members_of_a_paused_group_report_its_lag(tmp_path, mode):
    async def lag_of_new_member():
        settings = {"bootstrap_servers": address, "group_id": GROUP, "group_mode": mode}
        async with AsyncConsumer([TOPIC, "unread"], **settings) as late:
            return await late.lag()

    with (
        broker_with_topic(tmp_path, partitions=2, records=10) as address,
        Admin(address) as admin,
        member(address, group_mode=mode) as consumer,
    ):
        make_topic(address, "unread", 3, 1)
        for record in read(consumer, lambda found: len(found) == 10):
            if record.offset == 0:
                consumer.ack(record)
            else:
                consumer.nack(record, delay_ms=60_000)
        admin.pause_group(GROUP)
        lag = {(TOPIC, 0): 4, (TOPIC, 1): 4}
        assert consumer.lag() == lag
        assert asyncio.run(lag_of_new_member()) == lag | {("unread", 0): 3}
        admin.resume_group(GROUP)
        until(lambda: consumer.lag() == lag and consumer.assignment)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_pause_outlasts_a_restart_and_holds_for_a_new_member(tmp_path, mode, capfd):
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        make_topic(broker.address, TOPIC, 5, 1)
        admin.reset_group(GROUP, TOPIC, "earliest", create=True)
        assert main(["group", "pause", GROUP, "--reason", "bad", "-b", broker.address]) == 0
        pause = admin.pause_group(GROUP, reason="again")
        assert capfd.readouterr().err == f"billing is quiet, and {pause}\n"
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        for words in (["list"], ["describe", GROUP]):
            assert main(["group", *words, "-b", broker.address]) == 0
            out, err = capfd.readouterr()
            assert ("paused" in out, str(pause) in err) == (True, True)
        assert main(["group", "describe", GROUP, "--json", "-b", broker.address]) == 0
        assert json.loads(capfd.readouterr().out)["pause"]["reason"] == "bad"
        seen = []
        with member(broker.address, group_mode=mode, max_pause_ms=300) as job:
            with pytest.raises(EndNotReached, match=r"paused since .*: bad"):
                job.run(seen.append, until_end=True)
            assert seen == []
            assert main(["group", "resume", GROUP, "-b", broker.address]) == 0
            until(lambda: not job._group.core.member.group_pause)  # its health keeps the error
            job.run(seen.append, until_end=True)
        assert [one.attempt for one in seen] == [1] * 5


def test_the_command_needs_no_right_on_the_cluster(tmp_path):
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic(TOPIC)
        admin.reset_group(GROUP, TOPIC, "earliest", create=True)
        key = broker.add_user("ann", "alter", group=GROUP)
        assert main(["group", "pause", GROUP, "-b", broker.address, "--credentials", str(key)]) == 0
        assert admin.describe_group(GROUP).pause.user == "ann"


def test_resume_lets_failing_records_use_their_attempts(tmp_path):
    def fail(_record):
        raise ConnectionError("refused")

    with (
        broker_with_topic(tmp_path, records=5) as address,
        Admin(address) as admin,
        running(member(address), fail),
    ):
        until(lambda: any(one.is_paused for one in admin.describe_group(GROUP).members))
        assert "ringlog group resume billing" in admin.describe_group(GROUP).hint
        assert admin.count_dead_letters(TOPIC, GROUP) == 0
        admin.resume_group(GROUP)
        until(lambda: admin.count_dead_letters(TOPIC, GROUP))


def test_a_kafka_member_prevents_a_pause_and_cannot_join_during_one():
    def kafka_member():
        settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = kafka.Consumer({"bootstrap.servers": broker.kafka_address, **settings})
        consumer.subscribe([TOPIC])
        return contextlib.closing(consumer)

    with LocalBroker() as broker, Admin(broker.address) as admin:
        broker.produce(TOPIC, "one")
        with kafka_member() as consumer:
            until(lambda: consumer.poll(0.1))
            with pytest.raises(GroupNotEmpty, match="Kafka client"):
                admin.pause_group(GROUP)
            assert admin.describe_group(GROUP).pause is None
        with pytest.raises(InvalidRequest, match="one line"):
            admin.pause_group(GROUP, reason="two\nlines")
        with pytest.raises(UnknownGroup):
            admin.pause_group("absent")
        admin.pause_group(GROUP)
        with kafka_member() as consumer:
            assert consumer.poll(1.5) is None
            assert admin.describe_group(GROUP).members == ()
            admin.resume_group(GROUP)
            assert until(lambda: consumer.poll(0.1)).value() == b"one"


def test_a_preview_counts_the_acks_above_the_committed_offset(tmp_path, capfd):
    with broker_with_topic(tmp_path, records=70) as address, Admin(address) as admin:
        with member(address, retry_backoff_ms=60_000, retry_backoff_max_ms=60_000) as consumer:
            records = read(consumer, lambda found: len(found) == 70)
            for record in records[1:61]:
                consumer.ack(record)
            for record in (records[0], *records[61:]):
                consumer.nack(record, delay_ms=60_000)
        for offset, effect in ((0, (60, 0)), (11, (50, 1)), (65, (0, 5))):
            preview = admin.preview_reset(GROUP, TOPIC, {0: offset})
            assert (preview.repeated, preview.skipped) == effect
        words = ["group", "reset", GROUP, TOPIC, "--to", "earliest", "--dry-run", "-b", address]
        assert main(words) == 0
        assert "billing would get 60 records again\n" in capfd.readouterr().err


def test_a_preview_names_the_later_stages_after_their_members_have_left(tmp_path):
    def run(topic, group_id, handler, **options):
        with Consumer(topic, group_id=group_id, bootstrap_servers=broker.address) as consumer:
            consumer.run(handler, until_end=True, **options)

    def split(record):
        yield record.value
        yield Output(record.value, topic="copies")

    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        make_topic(broker.address, TOPIC, 3, 1)
        for name in ("fees", "copies", "sums"):
            admin.create_topic(name)
        run(TOPIC, GROUP, split, output="fees")
        run("fees", "adder", lambda record: record.value, output="sums")
        run("sums", "table", lambda _record: None)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        outputs = admin.preview_reset(GROUP, TOPIC, "earliest").outputs
        assert outputs == {"copies": (), "fees": ("adder",), "sums": ("table",)}
        assert admin.preview_reset("adder", "fees", "earliest").repeated == 3


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_an_overdue_call_keeps_a_group_from_being_quiet(tmp_path, mode):
    is_running = threading.Event()
    may_finish = threading.Event()

    def handle(record):
        if not is_running.is_set():
            is_running.set()
            may_finish.wait()

    settings = {"group_mode": mode, "max_processing_ms": 1_000, "max_attempts": 1}
    with (
        broker_with_topic(tmp_path, partitions=1, records=1) as address,
        Admin(address) as admin,
        running(member(address, **settings), handle, concurrency=4),
    ):
        try:
            assert is_running.wait(30)
            admin.pause_group(GROUP, wait=False)
            # The member gives up its lease or its partition, but the call goes on.
            until(lambda: not admin.describe_group(GROUP).partitions[0].unsettled)
            until(lambda: not admin.describe_group(GROUP).members[0].partitions)
            assert admin.describe_group(GROUP).busy.startswith("one call is running")
        finally:
            may_finish.set()
        admin.pause_group(GROUP)
        assert not admin.describe_group(GROUP).busy


def test_a_reset_waits_for_the_running_call_and_counts_afterwards(tmp_path):
    is_running = threading.Event()
    may_finish = threading.Event()

    def handle(record):
        if record.offset == 2:
            is_running.set()
            may_finish.wait()

    with (
        broker_with_topic(tmp_path, records=3) as address,
        Admin(address) as admin,
        running(member(address), handle),
    ):
        try:
            assert is_running.wait(30)
            admin.pause_group(GROUP, wait=False)
            words = ["group", "reset", GROUP, TOPIC, "--to", "earliest", "-b", address]
            reset = subprocess.Popen(
                [sys.executable, "-m", "ringlog", *words], stderr=subprocess.PIPE, text=True
            )
            assert "waiting until" in reset.stderr.readline()
        finally:
            may_finish.set()
        assert "will get 3 records again" in reset.communicate()[1]
        assert reset.returncode == 0
