"""A record at a limit of the batch format can be dead-lettered, listed and redriven."""

import pytest

from ringlog.client import Admin, Consumer
from ringlog.storage.records.codec import MAX_HEADER_COUNT, encode_body
from ringlog.storage.records.compression import CODEC_ZSTD, MAX_DECOMPRESSED_BYTES
from tests.features.kafka.test_unreadable_batches import packed
from tests.fixtures.wire_client import WireClient


@pytest.mark.parametrize(
    ("size", "count"),
    [
        (MAX_DECOMPRESSED_BYTES - 50, 1),
        pytest.param(1, MAX_HEADER_COUNT - 5, marks=pytest.mark.long),
    ],
    ids=["size", "header count"],
)
def test_record_without_room_for_more_headers_does_not_block_its_group(broker, size, count):
    value, headers, seen = bytes(size), (("h", None),) * count, []

    def reject_the_original(record):
        own = record.headers[:count]
        seen.append((record.key, record.value, own) == (b"k", value, headers))
        if not record.offset:
            consumer.reject(record)

    with Admin(broker.address) as admin, WireClient(broker.address) as client:
        admin.create_topic("t", config={"cleanup.policy": "compact"})
        records = encode_body([value], keys=[b"k"], headers=[headers]).data
        client.produce("t", packed(CODEC_ZSTD, records))
        with Consumer("t", group_id="g", bootstrap_servers=broker.address) as consumer:
            consumer.run(reject_the_original, until_end=True)
            (letter,) = admin.list_dead_letters("t", "g")
            is_same = (letter.record.value, letter.headers) == (value, headers)
            assert is_same
            if size > 1:
                assert "only --all-groups can" in admin.redrive("t", "g").why
            assert admin.redrive("t", "g", only_this_group=False).redriven == 1
            consumer.run(reject_the_original, until_end=True)
    assert seen == [True, True]
