"""A simulated cluster with one filled topic, for tests of disk damage.

Tests corrupt a broker's disk while it is down, and read the records back with fetch requests.
"""

from collections.abc import Iterator

import msgspec

from ringlog.client.errors import LeaderNotAvailable, NotLeader
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import iter_batches, read_header
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.unit.broker.core_bench import NOW_MS, Bench, ok
from tests.unit.broker.replicated import Replicated

SEGMENT_BYTES = 65_536
VALUES = [bytes([65 + number]) * 25_000 for number in range(8)]
"""The topic's values. Two fit in a segment, giving three closed segments and the active one."""

FIRST = f"t-0/{segment_name(Offset(0))}"
LAST = f"t-0/{segment_name(Offset(6))}"


def served(bench: Bench, offset: int = 0) -> list[bytes | None]:
    """Fetch and return the values of all records in `t-0` from `offset` on."""
    return [value for values in batches_of(bench, offset) for value in values]


def batches_of(bench: Bench, offset: int = 0) -> Iterator[list[bytes | None]]:
    """Fetch `t-0` from `offset` on, and yield the values of each batch.

    Raises:
        BrokerError: A fetch failed.
    """
    while True:
        reply = bench.send_fetch(offset)
        bench.settle()
        result = ok(reply.result(m.FetchResponse).results[0])
        if result.frame < 0:
            return
        data = reply.frames[result.frame]
        for at, header in iter_batches(data):
            yield [record.value for record in decode_records(data, at, header)]
            offset = header.base_offset + header.last_offset_delta + 1


class Brokers(Replicated):
    """Brokers 1 to `count`, each with a replica that contains `VALUES`. Broker 1 is the leader."""

    def __init__(self, count: int = 3, *, spare: int = 0) -> None:
        super().__init__(count, spare=spare)
        controller = self.registries[self.shared.controller_id]
        controller.alter_topic("t", b"", {"segment.bytes": str(SEGMENT_BYTES)})
        self.settle()
        for value in VALUES:
            self.produce(value)
        self.until(lambda: all(map(self.is_caught_up, range(1, count + 1))))

    def send(self, sent: bytes) -> list[int]:
        """Produce an encoded batch, wait for the ack, and return its base offset in a list."""
        reply = self.brokers[self.leader].send_produce(sent)
        self.until(lambda: reply.done)
        return [ok(row).base_offset for row in reply.result(m.ProduceResponse).results]

    def delete_records(self, before_offset: int) -> None:
        """Delete the records below `before_offset`."""
        body = m.DeleteRecordsRequest("t", b"", 0, before_offset, 10_000)
        reply = self.brokers[self.leader].send(m.ApiKey.DELETE_RECORDS, body)
        self.until(lambda: reply.done)
        reply.result(m.DeleteRecordsResponse)

    def is_caught_up(self, number: int) -> bool:
        """Return True if the broker's replica is open and has committed all of `VALUES`."""
        slot = self.brokers[number].core.partitions.topics["t"].slots[0]
        return slot.partition is not None and slot.partition.high_watermark >= len(VALUES)

    def disk(self, number: int) -> SimulatedDisk:
        """Return the disk of a stopped broker."""
        return self._disks[number]

    def file(self, number: int, path: str) -> bytes:
        """Return the contents of a file of a stopped broker."""
        data = self.disk(number).durable_bytes(path)
        assert data is not None, path
        return data

    def flushed_file(self, number: int, path: str) -> bytes:
        """Return the flushed contents of a file of a running broker."""
        data = self.brokers[number].disk.durable_bytes(path)
        assert data is not None, path
        return data

    def write(self, number: int, path: str, at: int, data: bytes) -> None:
        """Overwrite bytes in a file of a stopped broker, as a faulty disk would."""
        self.disk(number).damage(path, at, data)

    def flip(self, number: int, path: str, at: int, bit: int = 0) -> None:
        """Flip one bit in a file of a stopped broker."""
        self.write(number, path, at, bytes([self.file(number, path)[at] ^ (1 << bit)]))

    def diverge(self, number: int, text: bytes) -> None:
        """Make a replica diverge in a way that its broker cannot detect.

        Kill the broker, replace a batch in its last segment with a valid batch that has another
        value, and restart it.
        """
        self.kill(number)
        header = read_header(self.file(number, LAST))
        twin = encode_batch(
            [text * len(VALUES[0])],
            timestamps=NOW_MS,
            base_offset=header.base_offset,
            leader_epoch=header.leader_epoch,
        )
        assert len(twin) == header.size_bytes
        self.write_undetectably(number, twin)
        self.start(number)
        self.until(lambda: self.is_caught_up(number))

    def write_undetectably(self, number: int, data: bytes) -> None:
        """Overwrite the start of the last segment, and clear the durable marks' checksums."""
        self.write(number, LAST, 0, data)
        marks = DurableMarks.open(self.disk(number).directory())
        for key in marks.keys():  # noqa: SIM118  # DurableMarks is not a mapping
            mark = marks.get(key)
            assert mark is not None
            marks.lower(key, msgspec.structs.replace(mark, segment_crc=None))

    def restart_as_leader(self, number: int) -> None:
        """Start a broker, make it the leader, and wait until it serves all of `VALUES`.

        As the leader it serves its own copy, and may only then discover damage. Every record that
        it serves during the wait must be correct.
        """
        self.start(number)
        self.until(
            lambda: self.is_caught_up(number) and self.try_to_lead(number) and self.serves(number)
        )

    def serves(self, number: int) -> bool:
        """Return True if the broker serves exactly `VALUES`. A wrong value fails the test."""
        return self.count_served(number) == len(VALUES)

    def count_served(self, number: int) -> int:
        """Return the number of records that the broker serves, or -1 if it is not the leader.

        The records must start with `VALUES`.
        """
        place = 0
        try:
            for values in batches_of(self.brokers[number]):
                known = VALUES[place : place + len(values)]
                assert values[: len(known)] == known, "never served"
                place += len(values)
        except LeaderNotAvailable, NotLeader:
            return -1
        return place

    def try_to_lead(self, number: int) -> bool:
        """Return True if the broker is the ready leader. Otherwise request a transfer to it."""
        if self.leaders() == [number] and self.partition_on(number).is_ready:
            return True
        body = m.TransferLeaderRequest("t", b"", 0, number, 1_000)
        self.brokers[self.leader].send(m.ApiKey.TRANSFER_LEADER, body)
        return False

    def repaired_segments(self, number: int) -> int:
        """Return the number of segments that the broker has repaired."""
        return self.brokers[number].core.metrics.mended_segments

    def discarded_replicas(self, number: int) -> int:
        """Return how often the broker has discarded its replica since it started."""
        return self.brokers[number].core.metrics.renewed_replicas
