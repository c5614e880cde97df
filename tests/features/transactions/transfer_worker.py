"""Turns each transfer into a debit and a credit, in transactions, until it is killed.

python -m tests.features.transactions.transfer_worker PROTOCOL ADDRESS TRANSACTIONAL_ID
"""

import contextlib
import json
import random
import sys

import confluent_kafka as ck

from ringlog.client import BatchProducer, Consumer
from ringlog.client.errors import OutcomeUnknown, TransactionAborted

ABORT_SHARE = 0.1


class SecondThoughts(Exception):
    pass


def entries(value):
    number, source, target, amount = json.loads(value)
    for account, change in ((source, -amount), (target, amount)):
        yield b"%d" % account, json.dumps([number, account, change]).encode()


def native(address, name, mode):
    settings = {"group_mode": mode, "session_timeout_ms": 3_000, "max_attempts": 1_000}
    consumer = Consumer(
        "transfers", bootstrap_servers=address, group_id="bank", auto_offset_reset="earliest",
        retry_backoff_max_ms=500, **settings,
    )  # fmt: skip
    producer = BatchProducer(address, transactional_id=name)
    while True:
        with (
            contextlib.suppress(TransactionAborted, OutcomeUnknown, SecondThoughts),
            producer.transaction() as tx,
        ):
            for record in consumer.poll(0.2):
                for key, value in entries(record.value):
                    tx.send("entries", value, key=key)
                tx.ack(consumer, record)
            if random.random() < ABORT_SHARE:
                raise SecondThoughts


def kafka(address, name, protocol):
    """After an error it exits, and its successor continues from the committed offsets."""
    common = {"bootstrap.servers": address, "log_level": 2, "reconnect.backoff.max.ms": 500}
    group = {"group.id": "bank", "group.protocol": protocol, "group.instance.id": name}
    if protocol == "consumer":
        del group["group.instance.id"]  # a killed static member would block its successor
    producer = ck.Producer({**common, "transactional.id": name, "transaction.timeout.ms": 20_000})
    producer.list_topics("entries", 60)
    producer.init_transactions(60)
    consumer = ck.Consumer(
        {**common, **group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    consumer.subscribe(["transfers"])
    while True:
        if not (messages := [one for one in consumer.consume(1, 0.2) if not one.error()]):
            continue
        member = consumer.consumer_group_metadata()
        producer.begin_transaction()
        for key, value in entries(messages[0].value()):
            producer.produce("entries", value, key)
        place = ("transfers", messages[0].partition())
        done = [ck.TopicPartition(*place, messages[0].offset() + 1)]
        producer.send_offsets_to_transaction(done, member)
        if random.random() < ABORT_SHARE:
            producer.flush(20)
            producer.abort_transaction()
            consumer.seek(ck.TopicPartition(*place, messages[0].offset()))
        else:
            producer.commit_transaction()


if __name__ == "__main__":
    kind, address, name = sys.argv[1:]
    (native if kind in {"ordered", "shared"} else kafka)(address, name, kind)
