"""confluent-kafka loses, duplicates and reorders nothing while brokers crash and restart.

Two idempotent producers, a consumer with assigned partitions and a group of two members run
throughout. They share one thread, so the history sees their events in causal order.
"""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import confluent_kafka as ck
import pytest

from ringlog.storage.types import TopicPartition
from ringlog.testing import LocalCluster
from ringlog.tools.history.checker import STORED, Final, History
from tests.fixtures.seeds import seeds
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(900)]

TOPIC = "t"
PARTITIONS = [TopicPartition(TOPIC, number) for number in range(6)]
MAX_OPEN_WRITES = 2000
RECORDS_PER_STEP = 300
"""Records that each partition must take and deliver between two faults."""


class Workload:
    """The clients. `run` drives them until `stopped` is set."""

    def __init__(self, stack, address, protocol):
        self.history = History()
        self.history.expect_group()
        self.sending = True
        self.stopped = threading.Event()
        self.read = Counter()
        self.delivered = {partition: set() for partition in PARTITIONS}
        common = {"bootstrap.servers": address, "log_level": 2, "reconnect.backoff.max.ms": 500}
        # Small batches keep several requests in flight.
        sending = {**common, "enable.idempotence": True, "batch.num.messages": 3, "linger.ms": 0}
        self.producers = {
            codec: ck.Producer({**sending, "compression.type": codec}) for codec in ("none", "zstd")
        }

        def consumer(settings):
            return stack.enter_context(closing(ck.Consumer({**common, **settings})))

        self.reader = consumer(
            {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
        )
        self.reader.assign([ck.TopicPartition(*partition, 0) for partition in PARTITIONS])
        group = {"group.id": "g", "group.protocol": protocol, "auto.offset.reset": "earliest"}
        self.members = [consumer({**group, "auto.commit.interval.ms": 200}) for _ in range(2)]
        for member in self.members:
            member.subscribe([TOPIC])

    def run(self):
        while not self.stopped.wait(0.01):
            for name, producer in self.producers.items():
                if self.sending and self.history.open < MAX_OPEN_WRITES:
                    self._send(name, producer)
                producer.poll(0)
            for partition, offset, value in records_of(self.reader):
                self.history.read("reader", partition, offset, value)
                self.read[partition] += 1
            for number, member in enumerate(self.members):
                for partition, offset, value in records_of(member):
                    self.history.delivered(f"member {number}", partition, offset, value)
                    self.delivered[partition].add(offset)

    def _send(self, name, producer):
        for partition in PARTITIONS * 2:
            number = len(self.history.writes)
            value = b"%d" % number
            self.history.invoke(value, name, number, partition)
            producer.produce(TOPIC, value, partition=partition.partition, on_delivery=self._report)

    def _report(self, error, message):
        assert error is None, error
        offset = message.offset()
        self.history.stored(message.value(), -1 if offset is None else offset)

    def has_reached(self, ends):
        return all(min(self.read[one], len(self.delivered[one])) >= ends[one] for one in ends)


def records_of(consumer):
    for message in consumer.consume(1000, 0):
        assert message.error() is None, message.error()
        yield PARTITIONS[message.partition()], message.offset(), message.value()


def inject_faults(cluster, wait_for_progress):
    for broker_id in (1, 2, 3):
        cluster.kill(broker_id)
        wait_for_progress()
        cluster.restart(broker_id)
        wait_for_progress()
    for broker_id in (1, 2, 3):
        cluster.restart(broker_id)
        wait_for_progress()
    cluster.kill()
    cluster.restart()
    wait_for_progress()


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@seeds()
def test_history_has_no_anomalies(tmp_path, protocol, seed):
    """Only timing varies between runs, so the seed is unused."""

    def wait_for(condition):
        until(
            lambda: running.done() or condition(),
            lambda: (history.open, load.read, [len(one) for one in load.delivered.values()]),
            timeout_s=120,
        )
        assert not running.done(), running.result()

    def wait_for_progress():
        ends = {partition: history.end(partition) + RECORDS_PER_STEP for partition in PARTITIONS}
        wait_for(lambda: load.has_reached(ends))

    with LocalCluster(directory=tmp_path) as cluster, ExitStack() as stack:
        cluster.create_topic(TOPIC, len(PARTITIONS))
        load = Workload(stack, cluster.kafka_address, protocol)
        history = load.history
        running = stack.enter_context(ThreadPoolExecutor()).submit(load.run)
        stack.callback(load.stopped.set)
        wait_for_progress()
        inject_faults(cluster, wait_for_progress)
        load.sending = False
        wait_for(lambda: not history.open)
        wait_for(lambda: load.has_reached({one: history.end(one) for one in PARTITIONS}))
        load.stopped.set()
        running.result()
        stored = {partition: {} for partition in PARTITIONS}
        for record in cluster.records(TOPIC):
            stored[PARTITIONS[record.partition]][record.offset] = record.value
    final = {partition: Final(0, len(found), found) for partition, found in stored.items()}
    assert history.check(final) == []
    assert {write.state for write in history.writes.values()} == {STORED}
    assert sum(map(len, stored.values())) == len(history.writes)
