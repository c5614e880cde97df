"""The broker under test, and its clients of both protocols."""

import threading
import time
from contextlib import ExitStack, suppress

from msgspec.structs import replace

from ringlog.broker.kafka.messages import core
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.protocol import scheduled
from ringlog.storage.records.batch import CONTROL_FLAG, iter_batches
from ringlog.storage.records.codec import decode_records, encode_body, seal_batch
from ringlog.storage.records.compression import try_compress
from tests.features.kafka.wire import KafkaBroker, fetch_request
from tests.features.transactions.raw import WireProducer, transactional_batch
from tests.fixtures.waiting import until
from tests.property.combined.model import Content

TOPIC = "t"
COMPANION = TOPIC + scheduled.SUFFIX
CODECS = (None, "gzip", "snappy", "lz4", "zstd")


def content_of(record):
    """Return a record's content, without the headers that dead letters and redrives add."""
    own = tuple(pair for pair in record.headers if not pair[0].startswith("ringlog."))
    return Content(record.key, record.value, own)


class System:
    """A broker in `folder`, which runs until `stop`."""

    def __init__(self, folder, address="127.0.0.1:0", **settings):
        self._settings = settings
        self._folder, self.address = folder, address
        self._clients = ExitStack()
        self._restarting = threading.Lock()
        self._start()

    def _start(self):
        self.broker = KafkaBroker(
            self._folder,
            listen=self.address,
            retention_check_interval_ms=100,
            disk_reserve_bytes=0,
            scrub_bytes_per_second=0,
            compaction_bytes_per_second=1 << 32,
            sync_threads=1,
            worker_threads=2,
            **self._settings,
        ).__enter__()
        self.admin = self._clients.enter_context(Admin(self.broker.address))
        self._wire = self._clients.enter_context(self.broker.wire())

    def stop(self):
        self._clients.close()
        self.broker.__exit__()

    def restart(self, is_clean):
        """Restart the broker. An unclean stop abandons its work, as after a disk failure."""
        with self._restarting:
            if is_clean:
                self.stop()
            else:
                self.broker.server.fatal(OSError("planned crash"))
                assert self.broker.server.wait() != 0
                self._clients.close()
            self._start()

    def consumer(self, *topics, **options):
        if "group_id" in options:
            # A record that aborts alone is retried, and later ones would overtake it in a backoff.
            options["retry_backoff_ms"] = 0
        return Consumer(topics, bootstrap_servers=self.broker.address, **options)

    def write_native(self, partition, contents, codec):
        """Produce records and return their offsets."""
        with BatchProducer(self.broker.address, compression=codec) as producer:
            sent = [
                producer.send(TOPIC, one.value, one.key, one.headers, partition) for one in contents
            ]
        return [one.result().offset for one in sent]

    def write_kafka(self, partition, contents, codec, topic=TOPIC):
        """Produce records in one batch and return their offsets."""
        keys, values, headers = zip(*contents, strict=True)
        body = encode_body(values, keys=keys, headers=headers, timestamps=int(time.time() * 1000))
        # Unlike ringlog's producer, Kafka clients compress as far as they can.
        if codec and (frame := try_compress(CODECS.index(codec), body.data)):
            body = replace(body, data=frame, codec=CODECS.index(codec))
        result = self._wire.produce(seal_batch(body), topic=topic, partition=partition)
        assert not result.error_code, result
        return list(range(result.base_offset, result.base_offset + len(contents)))

    def transact_native(self, partition, contents, commit, meanwhile, group=None):
        """Write a transaction, in which `group` acks one poll. Return that poll's records."""
        received = []
        with ExitStack() as stack:
            settings = {"transactional_id": "id", "transaction_timeout_ms": 600_000}
            producer = stack.enter_context(BatchProducer(self.broker.address, **settings))
            if group:
                consumer = stack.enter_context(self.consumer(TOPIC, group_id=group, on_lost=id))
                received = until(lambda: consumer.poll(1), "a record")
            with suppress(InterruptedError), producer.transaction() as tx:
                for one in contents:
                    tx.send(TOPIC, one.value, one.key, one.headers, partition).result()
                for record in received:
                    tx.ack(consumer, record)
                meanwhile()
                if not commit:
                    raise InterruptedError
        return received

    def transact_kafka(self, partition, contents, commit, meanwhile):
        """Write a transaction. `meanwhile` may restart the broker."""
        producer = self.open_transaction(partition, contents, "id")
        meanwhile()
        self.end_transaction(producer, commit)

    def open_transaction(self, partition, contents, name):
        """Write records in a Kafka client's transaction, and return its producer."""
        producer = WireProducer(self._wire, name=name)
        until(lambda: producer.add(TOPIC, partition=partition) == [0])
        keys, values, headers = zip(*contents, strict=True)
        batch = transactional_batch(values, producer.producer, 0, keys, headers)
        assert not self._wire.produce(batch, topic=TOPIC, partition=partition).error_code
        return producer

    def end_transaction(self, producer, commit):
        """End a transaction on a new connection. Any thread may call this, even in a restart."""

        def attempt():
            with self._restarting, self.broker.wire() as producer.wire:
                return producer.end(commit) == 0

        until(attempt)

    def schedule_native(self, partition, changes, codec):
        """Apply (id, content, due time) changes in order. A content of None cancels the id."""
        with BatchProducer(self.broker.address, compression=codec, raise_on_failure=True) as client:
            for name, one, due_ms in changes:
                if one is None:
                    client.cancel_scheduled(TOPIC, name)
                else:
                    place = {"partition": partition, "deliver_at": due_ms, "id": name}
                    client.schedule(TOPIC, one.value, one.key, one.headers, **place)

    def schedule_kafka(self, partition, changes, codec):
        """Like `schedule_native`, in one batch. The companion must exist."""

        def record(name, one, due_ms):
            if one is None:
                return Content(name.encode(), None, ())
            own = [(scheduled.DELIVER_AT, b"%d" % due_ms), (scheduled.KEY, one.key)]
            own.append((scheduled.PARTITION, b"%d" % partition))
            return Content(name.encode(), one.value, (*one.headers, *own))

        self.write_kafka(0, [record(*change) for change in changes], codec, COMPANION)

    def companion_keys(self):
        """Return the keys that are live in the companion: pending ids and unfinished deliveries."""
        latest = {one.key: one.value for one in self.replay(COMPANION)}
        return {key.decode() for key, value in latest.items() if value is not None}

    def replay(self, topic=TOPIC):
        with self.consumer() as consumer:
            return list(consumer.replay(topic, include_redriven=True))

    def read_kafka(self, partition, offset):
        """Return a partition's (start, end), and its (offset, content) pairs from `offset` on."""
        found = []
        while True:
            request = replace(fetch_request(offset=offset), isolation_level=1)
            request.topics[0].partitions[0] = core.FetchPartition(
                partition, -1, offset, partition_max_bytes=1 << 24
            )
            result = self._wire.ask(request, core.FetchResponse).responses[0].partitions[0]
            assert not result.error_code, result
            data, before = result.records or b"", offset
            for position, header in iter_batches(data):
                if not header.attributes & CONTROL_FLAG:
                    records = decode_records(data, position, from_offset=offset)
                    found += [(one.offset, content_of(one)) for one in records]
                offset = header.next_offset
            if offset >= result.last_stable_offset:
                return (result.log_start_offset, result.high_watermark), found
            assert offset > before, f"a Kafka client cannot get past offset {offset}"
