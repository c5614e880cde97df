"""A stage that cannot commit says why, and lets its writer catch up."""

import threading
import time

import pytest

from ringlog.client import Consumer, EndNotReached, Output, RinglogError
from ringlog.client.outputs import queue, writer
from ringlog.testing import LocalBroker
from tests.fixtures.waiting import until


def test_full_disk_is_not_called_a_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "TIMEOUT_MS", 1_000)
    with LocalBroker(directory=tmp_path) as broker:
        broker.produce("orders", "1")
        broker.create_topic("invoices")
        Consumer("orders", group_id="billing", bootstrap_servers=broker.address).close()
    with (
        LocalBroker(directory=tmp_path, disk_reserve_bytes=2**40) as broker,
        Consumer(
            "orders", group_id="billing", bootstrap_servers=broker.address, max_pause_ms=1_000
        ) as consumer,
        pytest.raises(EndNotReached, match=r"no output could be stored.*disk"),
    ):
        consumer.run(lambda record: record.value, output="invoices", until_end=True)


def test_health_and_the_group_name_the_cause(pipeline, monkeypatch):
    """The group's coordinator has no such fault, so it knows only what the member reports."""
    monkeypatch.setattr(queue, "SLOW_MS", 100)
    failure = queue.Failure(queue.Obstacle.OUTAGE, RinglogError("the output's disk is full"))
    failures = [failure]
    write = writer.OutputWriter._write
    monkeypatch.setattr(
        writer.OutputWriter, "_write", lambda *given: failure if failures else write(*given)
    )
    pipeline.fill(1)
    consumer = pipeline.consumer()
    options = {"until_end": True, "output": pipeline.sink}
    thread = threading.Thread(target=consumer.run, args=[lambda one: one.value], kwargs=options)
    thread.start()

    def described():
        return pipeline.admin.describe_group(pipeline.name)

    try:
        until(lambda: "disk is full" in consumer.health().why, consumer.health)
        until(lambda: "disk is full" in described().why, described)
        assert described().health == "waiting"
    finally:
        failures.clear()
        thread.join()
    until(lambda: described().health == "ok", described)


def test_refused_outputs_show_before_the_first_dead_letter(pipeline, monkeypatch, caplog):
    monkeypatch.setattr(queue, "SLOW_MS", 100)
    pipeline.fill(2_000)
    consumer = pipeline.consumer()
    thread = threading.Thread(
        target=consumer.run,
        args=[lambda one: Output(one.value, topic="misspelt")],
        kwargs={"output": pipeline.sink},
    )
    thread.start()
    try:
        until(lambda: "their records fail: topic 'misspelt'" in consumer.health().why)
        until(lambda: "an output was refused" in caplog.text)
    finally:
        consumer.close(1)
        thread.join()


def test_no_call_starts_while_a_commit_is_late(pipeline, monkeypatch):
    """Otherwise calls that hold the GIL would leave the writer too few turns."""
    monkeypatch.setattr(queue, "STALL_MS", 1)
    monkeypatch.setattr(queue, "SLOW_MS", 500)
    is_writing = threading.Event()
    is_free = threading.Event()
    write = writer.OutputWriter._write
    calls = []

    def write_later(*given):
        is_writing.set()
        return is_free.wait() and write(*given)

    def function(record):
        calls.append(record.offset)
        if record.offset:
            is_writing.wait(60)
            time.sleep(0.002)
        return record.value

    monkeypatch.setattr(writer.OutputWriter, "_write", write_later)
    pipeline.fill(100)
    consumer = pipeline.consumer()
    options = {"until_end": True, "output": pipeline.sink}
    thread = threading.Thread(target=consumer.run, args=[function], kwargs=options)
    thread.start()
    try:
        until(lambda: "are not stored" in consumer.health().why, consumer.health)
        assert len(calls) < 100
    finally:
        is_free.set()
        thread.join()
    assert pipeline.output() == list(range(100))
