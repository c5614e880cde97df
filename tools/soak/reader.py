"""Consumers, with and without a group, that journal every record they receive.

After an error, a consumer restarts under a new name, so the checker treats it as a separate client.
One without a group then reads again from the start of the current phase. A group member acks a
record only after journaling it.
"""

from collections.abc import Sequence

from ringlog.client import Consumer
from ringlog.client.errors import RinglogError
from ringlog.client.fetch.gaps import Lost
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.journal import RecordId, parse_record_id
from ringlog.tools.soak.load import Client
from ringlog.tools.soak.worker import Worker

POLL_S = 0.2
PAUSE_S = 0.5
BATCH = 2_000


def row_of(record: Record) -> tuple[int, int, RecordId]:
    """Convert a record to the (partition, offset, identity) row that the journal expects."""
    return record.partition, record.offset, parse_record_id(record.value, record.partition)


class VerifiableReader(Worker):
    """A consumer without a group that reads every partition from the given offsets."""

    def __init__(self, client: Client, begins: Sequence[int]) -> None:
        """Set up without reading anything. `begins` holds the start offset of each partition."""
        super().__init__(client)
        self._begins = tuple(begins)
        self._incarnation = 1
        self.positions = list(begins)
        """Offset of the next record to read, by partition."""

    def has_reached(self, ends: Sequence[int]) -> bool:
        """Return True if this reader has received every record below the offsets in `ends`."""
        return all(mine >= end for mine, end in zip(self.positions, ends, strict=True))

    def _run(self) -> None:
        journal = self.client.journal
        while not self._stop.is_set():
            try:
                with self._consumer() as consumer:
                    while not self._stop.is_set():
                        self._process(consumer, consumer.poll(POLL_S, BATCH))
            except RinglogError as error:
                journal.add("note", f"{self._name}: {error}")
                self._incarnation += 1
                self.positions[:] = self._begins
                self._stop.wait(PAUSE_S)

    @property
    def _name(self) -> str:
        return (
            self.client.name
            if self._incarnation == 1
            else f"{self.client.name}.{self._incarnation}"
        )

    def _consumer(self) -> Consumer:
        load = self.client.load
        consumer = Consumer(
            bootstrap_servers=load.bootstrap_servers,
            client_id=self._name,
            auto_offset_reset="earliest",
            on_lost=self._on_lost,
        )
        try:
            consumer.assign(TopicPartition(load.topic, n) for n in range(self.client.partitions))
            for partition, offset in enumerate(self._begins):
                consumer.seek(load.topic, partition, offset)
        except BaseException:
            consumer.close(0)
            raise
        return consumer

    def _process(self, consumer: Consumer, records: list[Record]) -> None:
        del consumer
        self.client.journal.add_read("read", self._name, map(row_of, records))
        for record in records:
            # `on_lost` may report a gap before the prefetched records that precede it.
            self.positions[record.partition] = max(
                self.positions[record.partition], record.offset + 1
            )

    def _on_lost(self, lost: Lost) -> None:
        number, (begin, end) = lost.partition.partition, lost[1:]
        self.client.journal.add("gone", self._name, number, begin, end)
        self.positions[number] = end


class VerifiableMember(VerifiableReader):
    """A member of the soak test's group. It may receive records repeatedly and in any order."""

    def __init__(self, client: Client, begins: Sequence[int]) -> None:
        super().__init__(client, begins)
        self.received: list[set[int]] = [set() for _ in begins]
        """Offsets received in the current phase, by partition."""

    def _consumer(self) -> Consumer:
        load = self.client.load
        return Consumer(
            load.topic,
            bootstrap_servers=load.bootstrap_servers,
            client_id=self._name,
            group_id=load.group,
            dead_letter_topic=None,
        )

    def _process(self, consumer: Consumer, records: list[Record]) -> None:
        new = [record for record in records if record.offset >= self._begins[record.partition]]
        self.client.journal.add_read("given", self._name, map(row_of, new))
        for record in new:
            self.received[record.partition].add(record.offset)
        for record in records:
            consumer.ack(record)


def group_received_all(
    members: Sequence[VerifiableMember], begins: Sequence[int], ends: Sequence[int]
) -> bool:
    """Return True if every offset in [begin, end) of each partition reached some member."""
    return all(
        set(range(begin, end)) <= set().union(*(member.received[number] for member in members))
        for number, (begin, end) in enumerate(zip(begins, ends, strict=True))
    )
