"""`group describe`, `top` and the console give the same reason and advice for a group's delay."""

import re
import threading
from contextlib import contextmanager

import pytest
import redis

from ringlog.client import BatchProducer, Consumer
from ringlog.services.console import diagnosis
from ringlog.tools.cli import main
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clients import read
from tests.fixtures.console import blocked_partition, slow_call
from tests.fixtures.waiting import until


def send(address, count, **options):
    with BatchProducer(address) as producer:
        for _ in range(count):
            producer.send("orders", b"x", **options)


@contextmanager
def running(address, handler, concurrency=1, **settings):
    with Consumer("orders", group_id="billing", bootstrap_servers=address, **settings) as consumer:
        options = {"concurrency": concurrency}
        worker = threading.Thread(target=consumer.run, args=(handler,), kwargs=options)
        worker.start()
        try:
            yield
        finally:
            consumer.close()
            worker.join()


@contextmanager
def ending(event):
    try:
        yield
    finally:
        event.set()


@contextmanager
def outage(address, admin):
    send(address, 20)
    with (
        redis.Redis(HOST, free_port(), retry=None) as dead,
        running(address, lambda record: dead.set("key", record.value)),
    ):
        yield


@contextmanager
def low_rate(address, admin):
    send(address, 20)
    with running(address, lambda record: None, rate="1/min"):
        yield


@contextmanager
def busy_key(address, admin):
    send(address, 30_000, key=b"tenant")
    stop = threading.Event()
    with running(address, lambda record: stop.wait(0.05) and None, concurrency=4), ending(stop):
        yield


@contextmanager
def unread_topic(address, admin):
    admin.create_topic("refunds", 1)
    admin.reset_group("billing", "refunds", "earliest", create=True)
    with running(address, lambda record: None):
        yield


@contextmanager
def no_consumers(address, admin):
    send(address, 1)
    admin.reset_group("billing", "orders", "earliest", create=True)
    yield


@contextmanager
def unstarted(address, admin):
    with Consumer(group_id="billing", bootstrap_servers=address) as consumer:
        consumer.subscribe(pattern="no-such-.*")
    yield


@contextmanager
def missing_topic(address, admin):
    with running(address, lambda record: None):
        until(lambda: admin.describe_group("billing").state == "stable")
        admin.delete_topic("orders")
        yield


@contextmanager
def paused(address, admin):
    admin.reset_group("billing", "orders", "earliest", create=True)
    admin.pause_group("billing", reason="wrong prices")
    yield


@contextmanager
def pausing(address, admin):
    send(address, 1)
    with slow_call(address):
        admin.pause_group("billing", wait=False)
        yield


@contextmanager
def hung_call(address, admin):
    send(address, 1)
    stop = threading.Event()
    settings = {"max_processing_ms": 1_000, "max_attempts": 1_000}
    with (
        running(address, print, value_deserializer=lambda _: stop.wait(), **settings),
        ending(stop),
    ):
        yield


@contextmanager
def missing_ack(address, admin):
    send(address, 1)
    with (
        pytest.MonkeyPatch.context() as patch,
        Consumer("orders", group_id="billing", bootstrap_servers=address) as consumer,
    ):
        patch.setattr(diagnosis, "STALLED_AFTER_S", 1)
        read(consumer, 1)
        yield


@contextmanager
def blocked(address, admin):
    with blocked_partition(address):
        yield


@contextmanager
def delayed_retry(address, admin):
    send(address, 1)
    with Consumer("orders", group_id="billing", bootstrap_servers=address) as consumer:
        consumer.nack(*read(consumer, 1), delay_ms=600_000)
        yield


@contextmanager
def slow_move(address, admin):
    for partition in (0, 1):
        send(address, 1, partition=partition)
    started = threading.Semaphore(0)
    stop = threading.Event()

    def handle(record):
        started.release()
        stop.wait()

    with running(address, handle, concurrency=3):
        assert started.acquire(timeout=60)
        assert started.acquire(timeout=60)
        with running(address, handle), ending(stop):
            yield


REASONS = {
    outage: "Connection refused",
    low_rate: "the rate of 1/min limits the group",
    busy_key: "key",
    unread_topic: "no member reads refunds",
    no_consumers: "no consumer is running, and the group is 1 record behind",
    unstarted: "the lag is unknown",
    missing_topic: "subscribed topic 'orders' does not exist",
    paused: "wrong prices",
    pausing: "the pause is not complete: one call is running",
    hung_call: "has been running for more than",
    missing_ack: "has not been acknowledged",
    blocked: "retry_order=block holds back",
    delayed_retry: "retry",
    slow_move: "moves to another member when the call at offset 0 has ended",
}


def words(text):
    """Leave out what differs by the second, by the width of the screen, and by `--bootstrap`."""
    text = re.sub(r" (-b|--bootstrap-servers) \S+?(?=[\s,;)]|$)", "", " ".join(text.split()))
    return re.sub(r"[\d.,]*\d", "0", text.replace("`", "")).replace(" ", "")


@pytest.mark.parametrize("situation", REASONS, ids=lambda situation: situation.__name__)
def test_each_view_gives_the_same_reason_and_advice(situation, broker, admin, browser, capsys):
    def expected_problem():
        if "billing" not in [group.group_id for group in admin.list_groups()]:
            return None
        problems = diagnosis.diagnose(admin.describe_group("billing")).problems
        return next((one for one in problems if REASONS[situation] in one.reason), None)

    def output(*command):
        capsys.readouterr()
        main([*command, "-b", broker.address])
        return "".join(capsys.readouterr())

    views = {
        "describe": lambda: output("group", "describe", "billing"),
        "top": lambda: output("top", "--once", "--interval", "0.5"),
        "overview": lambda: browser.open("/").text,
        "group page": lambda: browser.open("/groups/billing").text,
    }
    with situation(broker.address, admin):
        problem = until(expected_problem, lambda: admin.describe_group("billing"))
        assert problem.hint
        wanted = [words(problem.reason.removeprefix("the group ")), words(problem.hint)]
        for name, view in views.items():

            def shows_it(view=view):
                shown = words(view())
                return all(text in shown for text in wanted)

            until(shows_it, lambda name=name, view=view: (name, problem, view()))


def stalled_seconds(admin):
    return [row.stalled_seconds for row in admin.describe_group("billing").partitions]


def test_a_partition_that_waits_for_its_turn_is_not_stalled(broker, admin):
    for partition in (0, 1):
        send(broker.address, 5, partition=partition)
    with Consumer("orders", group_id="billing", bootstrap_servers=broker.address) as consumer:
        records = {(one.partition, one.offset): one for one in read(consumer, 10)}
        until(lambda: min(stalled_seconds(admin)) > 0.1)
        consumer.commit([records[0, 0]])
        assert stalled_seconds(admin) == [0, 0]

        consumer.commit([records[1, 1]])  # leaves out offset 0, which has thus had its turn
        until(lambda: min(stalled_seconds(admin)) > 0.1)
        consumer.commit([records[0, 1]])
        first, second = stalled_seconds(admin)
        assert first == 0 < second


def test_a_hung_call_is_a_stall_while_other_partitions_advance(broker, admin):
    may_end = threading.Event()

    def stalled_seconds_after_another_record():
        def hung_partition():
            hung, other = admin.describe_group("billing").partitions
            return other.committed == other.high_watermark and hung

        send(broker.address, 1, partition=1)
        return until(hung_partition).stalled_seconds

    send(broker.address, 1, partition=0)
    with (
        running(broker.address, lambda record: record.partition or may_end.wait(), concurrency=2),
        ending(may_end),
    ):
        until(lambda: admin.list_groups() and admin.describe_group("billing").lag == 1)
        until(lambda: stalled_seconds_after_another_record() > 0)


def test_a_partition_that_waits_for_a_permit_or_a_resume_is_not_stalled(broker, admin, monkeypatch):
    monkeypatch.setattr(diagnosis, "STALLED_AFTER_S", 0.01)
    with low_rate(broker.address, admin):
        until(lambda: admin.list_groups() and admin.describe_group("billing").lag == 19)
        until(lambda: "limits the group" in admin.describe_group("billing").why)
        for _ in range(5):
            assert stalled_seconds(admin) == [0, 0]
        admin.pause_group("billing")
        until(lambda: max(stalled_seconds(admin)) > 0.1)
        assert diagnosis.diagnose(admin.describe_group("billing")).state == "paused"


@pytest.mark.parametrize("situation", [no_consumers, missing_ack], ids=["idle", "slow"])
def test_a_group_that_is_ok_writes_no_error_for_cron(situation, broker, admin, capsys):
    def shows_note():
        main(["group", "describe", "billing", "-b", broker.address])
        output = capsys.readouterr()
        assert output.err == ""
        return REASONS[situation] in output.out

    with situation(broker.address, admin):
        until(shows_note)


def test_an_unknown_lag_is_not_zero(broker, admin, capsys):
    with unstarted(broker.address, admin):
        group = admin.describe_group("billing")
    assert (group.lag, group.lag_seconds) == (-1, -1)
    main(["group", "describe", "billing", "--json", "-b", broker.address])
    assert '"lag": -1' in capsys.readouterr().out.replace('"lag":-', '"lag": -')
