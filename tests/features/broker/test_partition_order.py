"""A partition returns its records in the order in which they were produced.

This also holds with many requests in flight on one connection, across segments, and after a
restart.
"""

from pathlib import Path

import msgspec

from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


def values_of(client: WireClient) -> list[tuple[int, bytes | None]]:
    found: list[tuple[int, bytes | None]] = []
    while True:
        offset = found[-1][0] + 1 if found else 0
        _result, data = client.fetch("t", offset, max_bytes=5000)
        if not data:
            return found
        found += [(record.offset, record.value) for record in records_in(data)]


def test_order_is_kept_with_pipelined_requests_and_after_a_restart(
    tmp_path: Path,
) -> None:
    sent = [b"%d" % number for number in range(500)]
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("t", 1, {"segment.bytes": "16384"})
        for i in range(0, 500, 5):
            body = m.ProduceRequest(-1, 30_000, [m.ProducePartition("t", b"", 0)])
            client.send(m.ApiKey.PRODUCE, body, [encode_batch(sent[i : i + 5])])
        offsets = []
        for _ in range(100):
            header, _frames = client.receive()
            answer = msgspec.msgpack.decode(header.body, type=m.ProduceResponse)
            offsets.append((header.correlation_id, answer.results[0].base_offset))
        assert [offset for _id, offset in sorted(offsets)] == list(range(0, 500, 5))
        before = values_of(client)
    assert before == list(enumerate(sent))
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        assert values_of(client) == before
