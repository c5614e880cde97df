"""Runs one scenario under gevent: `gevent_program.py ADDRESS early|late SCENARIO`.

With `late`, gevent patches after ringlog is imported and the clients are created.
"""

# ruff: noqa: E402
import sys

import gevent
from gevent import monkey

ADDRESS, WHEN, SCENARIO = sys.argv[1:]
if WHEN == "early":
    monkey.patch_all()

import contextlib
import logging
import os
import time

from ringlog.client import (
    Admin,
    AsyncAdmin,
    BatchProducer,
    Consumer,
    RinglogError,
    UnsupportedRuntime,
)
from ringlog.pubsub import get_pubsub, topic

TOPIC = f"{SCENARIO}-{WHEN}"


def decode_slowly(value):
    time.sleep(0.001)  # switches to another greenlet in the middle of a poll
    return int(value)


admin = Admin(ADDRESS)
producer = BatchProducer(ADDRESS, buffer_memory=4 << 20)
transactional = BatchProducer(ADDRESS, transactional_id=TOPIC)
consumer = Consumer(group_id=TOPIC, bootstrap_servers=ADDRESS, value_deserializer=decode_slowly)
pubsub = get_pubsub(ringlog_bootstrap_servers=ADDRESS)
if WHEN == "late":
    monkey.patch_all()


def together(function, count):
    jobs = [gevent.spawn(function, number) for number in range(count)]
    return [job.get() for job in jobs]


def send(number):
    return producer.send(TOPIC, b"%d" % number).result(20).offset


def shared_clients():
    assert sorted(together(send, 200)) == list(range(200))
    values = []

    def read(_):
        while len(values) < 200:
            for record in consumer.poll(0.1, 3):
                values.append(record.value)
                consumer.ack(record)

    together(read, 5)
    assert sorted(values) == list(range(200))
    assert all(together(lambda _: admin.list_topics(), 20))


def one_at_a_time():
    reader = gevent.spawn(lambda: [one.value for _, one in zip(range(300), consumer, strict=False)])
    assert [send(number) for number in range(300)] == list(range(300))
    assert reader.get() == list(range(300))


def close_during_a_send():
    def keep_sending(sender):
        with contextlib.suppress(RinglogError):
            while True:
                sender.send_and_wait(TOPIC, b"0", timeout=20)

    for _ in range(10):
        sender = BatchProducer(ADDRESS)
        job = gevent.spawn(keep_sending, sender)
        time.sleep(0.2)
        with contextlib.suppress(RinglogError):
            sender.close(0)
        job.get(timeout=10)


def full_buffer():
    def send_many(_):
        return [producer.send(TOPIC, bytes(200_000)) for _ in range(10)]

    sent = [one.result(20).offset for many in together(send_many, 10) for one in many]
    assert sorted(sent) == list(range(100))


def transactions():
    def commit(number):
        with transactional.transaction() as transaction:
            transaction.send(TOPIC, b"%d" % number)

    together(commit, 5)
    assert {consumer.poll(20, 1)[0].value for _ in range(5)} == set(range(5))


def handlers():
    together(send, 20)
    started = []

    def wait_for_all(record):
        started.append(record.value)
        while len(started) < 20:
            time.sleep(0.01)

    consumer.run(wait_for_all, 20, until_end=True)
    assert sorted(started) == list(range(20))


def interrupted_and_busy_polls():
    with gevent.Timeout(0.3, exception=False):
        consumer.poll(600)
    killed = gevent.spawn(consumer.poll, 600)
    gevent.sleep(0.1)
    killed.kill()
    gevent.spawn_later(0.1, send, 7)
    while not (records := consumer.poll(0)):
        pass
    assert records[0].value == 7


def logging_from_a_callback():
    lines = []
    handler = logging.Handler()
    handler.emit = lines.append
    logging.getLogger("ringlog.client").addHandler(handler)
    producer.send(TOPIC, b"0").add_done_callback(lambda _: 1 / 0)
    while not lines:
        time.sleep(0.01)
    assert send(1) == 1


def fork():
    send(0)
    producer.send(TOPIC, b"1")  # only the parent may deliver this
    child = os.fork()
    together(send, 50)
    if child == 0:
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert send(0) == 102


def publish_and_subscribe():
    with pubsub:
        receiver = pubsub.create_consumer(topic(TOPIC), "reader", dict)
        sender = pubsub.create_producer(topic(TOPIC), dict)

        def exchange(number):
            sender.send({"number": number})
            message = receiver.receive(timeout_millis=20_000)
            receiver.acknowledge(message)
            return message.value()["number"]

        assert sorted(together(exchange, 20)) == list(range(20))


def asyncio_is_refused():
    try:
        AsyncAdmin(ADDRESS)
    except UnsupportedRuntime:
        return
    raise AssertionError


def exit_without_close():
    producer.send(TOPIC, b"last")


admin.create_topic(TOPIC, partitions=1)
consumer.subscribe(TOPIC)
globals()[SCENARIO]()
