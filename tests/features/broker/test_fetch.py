"""A fetch returns whole batches from an offset, waits for new ones, and removes nothing."""

from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


def test_fetch_reads_from_an_offset_and_can_be_repeated(broker: InProcessBroker) -> None:
    with WireClient(broker.address) as client:
        client.create_topic("t")
        for value in (b"a", b"b", b"c"):
            client.produce("t", encode_batch([value]))
        for _ in range(2):
            result, data = client.fetch("t", 1)
            assert [record.value for record in records_in(data)] == [b"b", b"c"]
            assert result.high_watermark == 3


def test_fetch_waits_for_the_next_record(broker: InProcessBroker) -> None:
    with (
        WireClient(broker.address) as worker,
        WireClient(broker.address) as producer,
    ):
        producer.create_topic("t")
        target = m.FetchPartition("t", b"", 0, 0, 1 << 20)
        worker.send(m.ApiKey.FETCH, m.FetchRequest(20_000, 1, 1 << 20, [target]))
        assert worker.is_silent(100)
        producer.produce("t", encode_batch([b"next"]))
        header, frames = worker.receive()
        assert header.error is None
        assert [record.value for record in records_in(frames[0])] == [b"next"]
