"""Consumer edge cases against a real broker: recreated topics, codecs, signals and threads."""

import subprocess
import sys
import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record, TopicPartition
from ringlog.client.errors import RinglogError, StaleTopic, UnknownTopic
from tests.cluster.test_consumer_broker import fill, take
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def poll_until_error(consumer: Consumer, *codes: str) -> tuple[list[Record], RinglogError]:
    """Poll until an error with one of `codes` occurs. Return the records and the error."""
    records: list[Record] = []
    while True:
        try:
            records += consumer.poll(WAIT_TIMEOUT_S)
        except RinglogError as error:
            if error.code not in codes:
                raise
            return records, error


def recreate_topic(address: str, topic: str, values: list[bytes]) -> None:
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.delete_topic(topic)
        admin.create_topic(topic)
        for value in values:
            producer.send(topic, value)
        producer.flush(WAIT_TIMEOUT_S)


def test_recreated_topic_raises_once_and_seek_resumes(
    broker: InProcessBroker,
) -> None:
    fill(broker.address, "t", 5)
    fill(broker.address, "other", 1)
    with Consumer(
        ["t", "other"],
        bootstrap_servers=broker.address,
        auto_offset_reset="earliest",
        fetch_max_wait_ms=10,
    ) as consumer:
        take(consumer, 6)
        # Pause, because a fetch that is waiting during the deletion would report an unknown topic.
        consumer.pause()
        assert consumer.poll(0.1) == []
        recreate_topic(broker.address, "t", [b"new"] * 9)
        consumer.resume()
        _, error = poll_until_error(consumer, "STALE_TOPIC")
        assert isinstance(error, StaleTopic)
        assert consumer.health().state == "stuck"
        # The error is raised only once, and other topics are unaffected.
        with BatchProducer(broker.address) as producer:
            producer.send("other", b"more").result(WAIT_TIMEOUT_S)
        assert [one.value for one in take(consumer, 1)] == [b"more"]
        assert consumer.poll(0.1) == []
        consumer.seek("t", 0, 7)
        assert [(one.offset, one.value) for one in take(consumer, 2)] == [
            (7, b"new"),
            (8, b"new"),
        ]
        until(lambda: consumer.health().state == "ok")


def test_resubscribing_reads_recreated_topic_from_the_beginning(
    broker: InProcessBroker,
) -> None:
    fill(broker.address, "t", 5)
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:
        take(consumer, 3)
        recreate_topic(broker.address, "t", [b"a", b"b"])
        poll_until_error(consumer, "STALE_TOPIC", "UNKNOWN_TOPIC")
        consumer.subscribe("t")
        assert [one.value for one in take(consumer, 2)] == [b"a", b"b"]


def test_deleted_topic_raises_once(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 1)
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:
        take(consumer, 1)
        with Admin(broker.address) as admin:
            admin.delete_topic("t")
        _, error = poll_until_error(consumer, "UNKNOWN_TOPIC")
        assert isinstance(error, UnknownTopic)
        assert consumer.poll(0.1) == []
        with pytest.raises(UnknownTopic):
            consumer.subscribe("t")
        fill(broker.address, "t", 3)
        consumer.seek("t", 0, 1)
        assert [one.value for one in take(consumer, 2)] == [b"0:1", b"0:2"]


def test_closing_during_long_poll_logs_no_broker_warning(
    broker_process: CliBroker,
) -> None:
    address = broker_process.address
    fill(address, "t", 1)
    for _ in range(3):
        consumer = Consumer("t", bootstrap_servers=address, fetch_max_wait_ms=20_000)
        # The position is already known, so the only pending request is a long-polling fetch.
        assert consumer.poll(0.05) == []
        consumer.close()
    with BatchProducer(address) as producer:
        producer.send("t", b"wakes the fetches that are left").result(WAIT_TIMEOUT_S)
    broker_process.stop()
    assert "WARN" not in broker_process.log().upper(), broker_process.log()


PROGRAM = """
import os, signal, sys, threading, time
from ringlog.client import Consumer
# The long fetch wait ensures that the signal, not a response, ends the wait.
consumer = Consumer("t", bootstrap_servers=sys.argv[1], fetch_max_wait_ms=20_000)
sent = []
def interrupt():
    sent.append(time.monotonic())
    os.kill(os.getpid(), signal.SIGINT)
try:
    threading.Timer(0.1, interrupt).start()
    for record in consumer: pass
except KeyboardInterrupt:
    interrupted = time.monotonic()
    consumer.close()
    print(interrupted - sent[0], time.monotonic() - interrupted)
"""


def test_ctrl_c_interrupts_iteration_promptly(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 1)
    times = []
    for _ in range(3):
        reader = subprocess.run(
            [sys.executable, "-c", PROGRAM, broker.address],
            cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False,
        )  # fmt: skip
        assert (reader.returncode, reader.stderr) == (0, "")
        times.append(list(map(float, reader.stdout.split())))
    # Use the best of several runs, since a busy machine can delay any one of them.
    assert min(waited for waited, _ in times) < 1
    assert min(closed for _, closed in times) < 1


def test_threads_sharing_a_consumer_get_each_record_once(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 2_000, partitions=3)
    seen: list[tuple[int, int]] = []
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:

        def work() -> None:
            while len(seen) < 6_000:
                seen.extend((one.partition, one.offset) for one in consumer.poll(0.05, 37))

        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_TIMEOUT_S)
    assert sorted(seen) == [(number, at) for number in range(3) for at in range(2_000)]


def test_seek_to_beginning_with_reset_none_survives_record_deletion(
    broker: InProcessBroker,
) -> None:
    fill(broker.address, "t", 10)
    with (
        Consumer(bootstrap_servers=broker.address, auto_offset_reset="none") as consumer,
        Admin(broker.address) as admin,
    ):
        consumer.assign([TopicPartition("t", 0)])
        consumer.pause()
        # The seek discards prefetched records, and the log start then moves before the next fetch.
        consumer.seek_to_beginning()
        admin.delete_records("t", 0, 6)
        consumer.resume()
        assert [one.offset for one in take(consumer, 4)] == [6, 7, 8, 9]
