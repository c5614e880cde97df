"""Consuming at the wire level, without a group: discover, fetch, process, advance the offset.

A worker learns the partitions from a Metadata request and keeps its own offsets, also across a
broker restart. Records that were fetched but not processed are fetched again.
"""

from pathlib import Path

from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import Record, encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


class Worker:
    """A minimal consumer that advances its offset after each processed record."""

    def __init__(self, partitions: list[int]) -> None:
        self.offsets = dict.fromkeys(partitions, 0)
        self.processed: list[tuple[int, bytes | None]] = []

    def pull(self, client: WireClient, limit: int) -> int:
        """Fetch once, process up to `limit` records per partition, and return the total."""
        targets = [
            m.FetchPartition("t", b"", number, offset, 1 << 20)
            for number, offset in self.offsets.items()
        ]
        body = m.FetchRequest(0, 1, 1 << 20, targets)
        answer, frames = client.call(m.ApiKey.FETCH, body, m.FetchResponse)
        before = len(self.processed)
        for target, result in zip(targets, answer.results, strict=True):
            if result.frame >= 0:
                records = records_in(frames[result.frame])
                self._process(target.partition, records, limit)
        return len(self.processed) - before

    def _process(self, partition: int, records: list[Record], limit: int) -> None:
        wanted = [record for record in records if record.offset >= self.offsets[partition]]
        for record in wanted[:limit]:
            self.processed.append((partition, record.value))
            self.offsets[partition] = record.offset + 1


def test_worker_resumes_from_its_last_processed_offset(tmp_path: Path) -> None:
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("t", 2)
        for number in range(2):
            for i in range(0, 10, 5):
                sent = [b"%d-%d" % (number, i + j) for j in range(5)]
                client.produce("t", encode_batch(sent), partition=number)
        body = m.MetadataRequest(["t"])
        metadata, _frames = client.call(m.ApiKey.METADATA, body, m.MetadataResponse)
        worker = Worker([partition.partition for partition in metadata.topics[0].partitions])
        # Only three records per partition are processed. The rest must be fetched again.
        assert worker.pull(client, limit=3) == 6
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        while worker.pull(client, limit=3):
            pass
    for number in range(2):
        values = [value for partition, value in worker.processed if partition == number]
        assert values == [b"%d-%d" % (number, i) for i in range(10)]
