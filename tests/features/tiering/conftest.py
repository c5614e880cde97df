"""A broker with a tiered topic `t` in a directory, with packs and spans of a few kilobytes."""

import time
from contextlib import closing

import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from ringlog.client import Admin
from ringlog.client.errors import error_from
from ringlog.client.network.io_thread import Client
from ringlog.client.network.partition_read import partition_read
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    FetchPartition,
    FetchResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.codec import encode_batch
from tests.features.backup.conftest import site as site
from tests.features.backup.workloads import ask, next_checkpoint
from tests.fixtures.waiting import until

TIERED = {
    "remote.storage.enable": "true",
    "retention.ms": "-1",
    "local.retention.bytes": "20000",
    "segment.bytes": "16384",
}
EPOCH_MS = 1_700_000_000_000


@pytest.fixture(autouse=True)
def small_packs(monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.uploader.PACK_BYTES", 30_000)
    monkeypatch.setattr("ringlog.broker.backup.uploader.FETCH_BYTES", 2_000)
    monkeypatch.setattr("ringlog.broker.backup.uploader.SPAN_PACKS", 4)
    monkeypatch.setattr("ringlog.archive.span_editor.PAGE_ENTRIES", 3)
    monkeypatch.setattr("ringlog.archive.span_editor.HEAD_ENTRIES", 2)


def start(site, **settings):
    quick = {"retention_check_interval_ms": 50, "backup_check_bytes_per_second": 0}
    return site.source(**quick | settings)


def create(broker, partitions=2, **config):
    config = {name.replace("_", "."): str(value) for name, value in config.items()}
    with Admin(broker.address) as admin:
        admin.create_topic("t", partitions=partitions, config=TIERED | config)


def alter(broker, config):
    with Admin(broker.address) as admin:
        admin.alter_topic("t", config, accept_loss=True)


def value_of(partition, number, word=b"record"):
    return (b"<%s %d-%d>" % (word, partition, number)).ljust(500, b".")


def fill(broker, numbers=range(400), partitions=(0, 1), word=b"record", time_of=lambda n: n):
    """Write batches of four records. Unless told otherwise, times rise with the numbers."""
    with closing(Client(ClientConfig(tuple(broker.address.split(","))))) as client:
        for at in range(0, len(numbers), 4):
            some = numbers[at : at + 4]
            times = [EPOCH_MS + time_of(number) for number in some]
            requests = [
                (
                    AtLeader("t", partition),
                    ProduceRequest(ACKS_ALL, 60_000, [ProducePartition("t", b"", partition)]),
                    [encode_batch([value_of(partition, n, word) for n in some], timestamps=times)],
                )
                for partition in partitions
            ]
            for response in client.call_all(requests, timeout_ms=60_000):
                assert response.expect(ProduceResponse).results[0].error is None


def rows(broker):
    with Admin(broker.address) as admin:
        return admin.describe_topic("t").partitions


def rounds_until(broker, condition):
    def step():
        next_checkpoint(broker.address)
        time.sleep(0.05)
        return condition()

    return until(step, lambda: (ask(broker.address), problems(broker)))


def offload(broker):
    """Wait until the disk has only what the local retention keeps."""
    rounds_until(broker, lambda: all(0 <= row.size_bytes < 20_000 + 16_384 for row in rows(broker)))


def problems(broker):
    with Admin(broker.address) as admin:
        return " ".join(one.text for one in admin.cluster_status().problems)


def packs(site, text=b""):
    found = []
    for path in sorted(site.store.glob("*/history/*/packs/*")):
        try:
            if "-page" not in path.name and text in path.read_bytes():
                found.append(path)
        except FileNotFoundError:
            continue
    return found


def pages(site):
    patterns = ("*/history/*/packs/*-page*-00?", "*/topics/*/*-page*-00?")
    return sorted(path for pattern in patterns for path in site.store.glob(pattern))


def expire_all(site, broker):
    """Wait for a whole expiry that keeps none of the checkpoints so far."""
    last = next_checkpoint(broker.address).checkpoint
    for _ in range(2):  # the next expiry begins only when this one has ended
        rounds_until(
            broker, lambda last=last: not any(site.store.glob(f"*/checkpoints/{last:012}"))
        )
        last = int(min(site.store.glob("*/checkpoints/*")).name) + 1


def fetch(broker, offset, partition=0):
    """Return what one fetch without a wait finds, or raise its error."""
    with closing(Client(ClientConfig((broker.address,)))) as client:
        where = FetchPartition("t", b"", partition, offset, 1 << 20)
        response = client.call(*partition_read(where), timeout_ms=20_000, retry=False)
    (result,) = response.expect(FetchResponse).results
    if result.error is not None:
        raise error_from(result.error)
    return bytes(response.frames[result.frame])


def kafka_values(address, count, partitions=(0, 1)):
    """Read `t` from its beginning with librdkafka."""
    consumer = KafkaConsumer(
        {"bootstrap.servers": str(address), "group.id": "kafka", "enable.auto.commit": False}
    )
    consumer.assign([TopicPartition("t", number, OFFSET_BEGINNING) for number in partitions])
    found = []

    def has_all():
        found.extend(one for one in consumer.consume(1000, 0.1) if not one.error())
        return len(found) >= count

    with closing(consumer):
        until(has_all, lambda: len(found))
    return sorted((one.partition(), one.offset(), one.value()) for one in found)


def values_in(records):
    return [(one[0], one[1], one[4]) for one in records]
