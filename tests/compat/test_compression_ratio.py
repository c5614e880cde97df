"""ringlog writes no batch that exceeds the compression ratio of releases 0.1.0 and 0.2.0."""

import gzip
import random

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.storage.records.batch import HEADER_SIZE, iter_batches, read_header
from ringlog.storage.records.codec import decode_records, encode_body
from ringlog.storage.records.compression import CODEC_GZIP, CODEC_ZSTD
from ringlog.storage.records.gaps import thin_batch
from tests.features.kafka.test_unreadable_batches import packed
from tests.features.kafka.wire import KafkaBroker

VALUE = bytes(5 << 20)


@pytest.mark.parametrize("codec", ["gzip", "lz4", "zstd"])
def test_producer_dead_letters_and_compaction_keep_to_the_old_ratio(tmp_path, codec):
    def check(topic, offset):
        data = wire.fetch(topic=topic, offset=offset).records
        header = next(iter_batches(data))[1]
        frame = bytes(data[HEADER_SIZE : header.size_bytes])
        assert (header.record_count, header.codec) == (1, CODEC_GZIP)
        assert len(VALUE) < len(gzip.decompress(frame)) <= 100 * len(frame) < 2 * len(VALUE)

    with KafkaBroker(tmp_path) as broker, broker.wire() as wire, Admin(broker.address) as admin:
        admin.create_topic("t", config={"cleanup.policy": "compact", "max.message.bytes": 1 << 20})
        wire.produce(packed(CODEC_ZSTD, encode_body([VALUE, b""], keys=[b"a", b"b"]).data, 2))
        with BatchProducer(broker.address, compression=codec) as producer:
            producer.send("t", VALUE, key=b"b").result()
        check("t", 2)
        admin.compact_topic("t")
        check("t", 0)
        with Consumer("t", group_id="g", bootstrap_servers=broker.address) as consumer:
            consumer.run(consumer.reject, until_end=True)
        check("t.g.dlq", 0)


def test_compaction_does_not_inflate_a_batch_that_gzip_cannot_compress():
    value = random.Random(1).randbytes(50_000) * 200
    batch = packed(CODEC_ZSTD, encode_body([value, b""]).data, 2)
    thinned = thin_batch(batch, read_header(batch), decode_records(batch), [0])
    assert len(thinned) <= len(batch)
