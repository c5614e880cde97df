"""Three whole broker cores with one topic, for tests of damage: disks are changed while they are
down, and everything is read back as clients read it.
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
"""Two to a segment: three are closed, the last one is written to."""

FIRST = f"t-0/{segment_name(Offset(0))}"
LAST = f"t-0/{segment_name(Offset(6))}"


def served(bench: Bench, offset: int = 0) -> list[bytes | None]:
    """Values of all records of `t-0` from `offset` on, as a broker serves them."""
    return [value for values in batches_of(bench, offset) for value in values]


def batches_of(bench: Bench, offset: int = 0) -> Iterator[list[bytes | None]]:
    """The same, batch by batch. Raises BrokerError."""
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
    """Brokers 1 to `count`, all with `VALUES`; 1 leads."""

    def __init__(self, count: int = 3, *, spare: int = 0) -> None:
        super().__init__(count, spare=spare)
        controller = self.registries[self.shared.controller_id]
        controller.alter_topic("t", b"", {"segment.bytes": str(SEGMENT_BYTES)})
        self.settle()
        for value in VALUES:
            self.produce(value)
        self.until(lambda: all(map(self.is_whole, range(1, count + 1))))

    def send(self, sent: bytes) -> list[int]:
        """Produce a batch as it is; its base offset, once it is acknowledged."""
        reply = self.brokers[self.leader].send_produce(sent)
        self.until(lambda: reply.done)
        return [ok(row).base_offset for row in reply.result(m.ProduceResponse).results]

    def delete_records(self, before_offset: int) -> None:
        """Have the records below an offset removed."""
        body = m.DeleteRecordsRequest("t", b"", 0, before_offset, 10_000)
        reply = self.brokers[self.leader].send(m.ApiKey.DELETE_RECORDS, body)
        self.until(lambda: reply.done)
        reply.result(m.DeleteRecordsResponse)

    def is_whole(self, number: int) -> bool:
        """Whether the replica of a broker is open, and knows that all of `VALUES` are committed."""
        slot = self.brokers[number].core.partitions.topics["t"].slots[0]
        return slot.partition is not None and slot.partition.high_watermark >= len(VALUES)

    def disk(self, number: int) -> SimulatedDisk:
        """The disk of a broker that is down."""
        return self._disks[number]

    def file(self, number: int, path: str) -> bytes:
        """Content of a file of a broker that is down."""
        data = self.disk(number).durable_bytes(path)
        assert data is not None, path
        return data

    def file_now(self, number: int, path: str) -> bytes:
        """What a broker that runs has flushed of a file."""
        data = self.brokers[number].disk.durable_bytes(path)
        assert data is not None, path
        return data

    def write(self, number: int, path: str, at: int, data: bytes) -> None:
        """Change bytes of a broker that is down, as a bad disk does."""
        self.disk(number).damage(path, at, data)

    def flip(self, number: int, path: str, at: int, bit: int = 0) -> None:
        """Turn one bit over."""
        self.write(number, path, at, bytes([self.file(number, path)[at] ^ (1 << bit)]))

    def differ(self, number: int, text: bytes) -> None:
        """Put a good batch with another value into the last segment.

        The broker ends for that and starts again, and cannot know.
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
        self.write_unseen(number, twin)
        self.start(number)
        self.until(lambda: self.is_whole(number))

    def write_unseen(self, number: int, data: bytes) -> None:
        """Exchange the begin of the last segment, and forget the checksum that the mark has."""
        self.write(number, LAST, 0, data)
        marks = DurableMarks.open(self.disk(number).directory())
        for key in marks.keys():  # noqa: SIM118  # it is no mapping
            mark = marks.get(key)
            assert mark is not None
            marks.lower(key, msgspec.structs.replace(mark, segment_crc=None))

    def come_back(self, number: int) -> None:
        """Start a broker, and let it lead: then every byte that is served is its own.

        It may meet damage only then. Whatever it serves meanwhile has to be right.
        """
        self.start(number)
        self.until(lambda: self.is_whole(number) and self.leads(number) and self.serves(number))

    def serves(self, number: int) -> bool:
        """Whether a broker serves all of `VALUES` and nothing else; a wrong one fails the test."""
        return self.count_served(number) == len(VALUES)

    def count_served(self, number: int) -> int:
        """How many records a broker serves now; the first ones have to be `VALUES`."""
        place = 0
        try:
            for values in batches_of(self.brokers[number]):
                known = VALUES[place : place + len(values)]
                assert values[: len(known)] == known, "never served"
                place += len(values)
        except (LeaderNotAvailable, NotLeader):
            return -1
        return place

    def leads(self, number: int) -> bool:
        """Ask who leads to hand over to a broker; whether that leads now."""
        if self.leaders() == [number] and self.part_of(number).is_ready:
            return True
        body = m.TransferLeaderRequest("t", b"", 0, number, 1_000)
        self.brokers[self.leader].send(m.ApiKey.TRANSFER_LEADER, body)
        return False

    def mended(self, number: int) -> int:
        """How many of its segments a broker has mended."""
        return self.brokers[number].core.metrics.mended_segments

    def renewed(self, number: int) -> int:
        """How often a broker has given its replica up since it started."""
        return self.brokers[number].core.metrics.renewed_replicas
