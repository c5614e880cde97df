"""A transactional confluent-kafka producer, for tests of the tools and of other features."""

from confluent_kafka import Consumer, Producer, TopicPartition

from tests.fixtures.waiting import WAIT_TIMEOUT_S

KAFKA = {"kafka_listen": "127.0.0.1:0"}
"""The settings of a broker for a `Writer`."""


class Writer:
    """`open` leaves a transaction open. `commit` and `abort` end it, or make a whole one."""

    def __init__(self, broker, name="writer", topic="t"):
        self._settings = {"bootstrap.servers": str(broker.server.kafka_endpoint), "log_level": 0}
        quick = {"retry.backoff.ms": 5, "linger.ms": 0, "transaction.timeout.ms": 600_000}
        self._producer = Producer({**self._settings, **quick, "transactional.id": name})
        self._producer.list_topics(topic, WAIT_TIMEOUT_S)
        self._producer.init_transactions(WAIT_TIMEOUT_S)
        self._topic, self._is_open = topic, False

    def open(self, *values, offsets=None):
        """Send values to partition 0. `offsets` is (group, topic, offset)."""
        if not self._is_open:
            self._producer.begin_transaction()
        self._is_open = True
        for value in values:
            self._producer.produce(self._topic, value, b"anna", partition=0)
        assert self._producer.flush(WAIT_TIMEOUT_S) == 0
        if offsets:
            consumer = Consumer({**self._settings, "group.id": offsets[0]})
            group, rows = (
                consumer.consumer_group_metadata(),
                [TopicPartition(offsets[1], 0, offsets[2])],
            )
            self._producer.send_offsets_to_transaction(rows, group, WAIT_TIMEOUT_S)
            consumer.close()
        return self

    def commit(self, *values, offsets=None):
        self.open(*values, offsets=offsets)._is_open = False
        self._producer.commit_transaction(WAIT_TIMEOUT_S)
        return self

    def abort(self, *values):
        self.open(*values)._is_open = False
        self._producer.abort_transaction(WAIT_TIMEOUT_S)
        return self
