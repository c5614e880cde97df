"""Readers that write down what they are given: alone, or as members of a group.

Owns who reads from where, and which lines come of it. Must not know what may be true.

Invariants:
    SR1 A reader that meets an error it cannot get over begins anew, from the begin of this part of
        the history, under another name: what it was given before is compared, not continued.
    SR2 A member acks what it was given after that is in the journal.
"""

from collections.abc import Sequence

from ringlog.client import Consumer
from ringlog.client.errors import RinglogError
from ringlog.client.fetch.fetcher import Lost
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.journal import Sent, sent_as
from ringlog.tools.soak.load import Client
from ringlog.tools.soak.worker import Worker

POLL_S = 0.2
PAUSE_S = 0.5
BATCH = 2_000


def row_of(record: Record) -> tuple[int, int, Sent]:
    """A record as the journal takes it."""
    return record.partition, record.offset, sent_as(record.value, record.partition)


class VerifiableReader(Worker):
    """Reads every partition from `begins` on."""

    def __init__(self, client: Client, begins: Sequence[int]) -> None:
        """Nothing is read yet. `begins` has the first offset of each partition."""
        super().__init__(client)
        self._begins = tuple(begins)
        self._life = 1
        self.positions = list(begins)
        """By partition, the offset of the next record."""

    def has(self, ends: Sequence[int]) -> bool:
        """Whether it was given everything below `ends`."""
        return all(mine >= end for mine, end in zip(self.positions, ends, strict=True))

    def _run(self) -> None:
        journal = self.client.journal
        while not self._stop.is_set():
            try:
                with self._consumer() as consumer:
                    while not self._stop.is_set():
                        self._take(consumer, consumer.poll(POLL_S, BATCH))
            except RinglogError as error:
                journal.add("note", f"{self._name}: {error}")
                self._life += 1
                self.positions[:] = self._begins
                self._stop.wait(PAUSE_S)

    @property
    def _name(self) -> str:
        return self.client.name if self._life == 1 else f"{self.client.name}.{self._life}"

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

    def _take(self, consumer: Consumer, records: list[Record]) -> None:
        del consumer
        self.client.journal.add_read("read", self._name, map(row_of, records))
        for record in records:
            self.positions[record.partition] = record.offset + 1

    def _on_lost(self, lost: Lost) -> None:
        number, (begin, end) = lost.partition.partition, lost[1:]
        self.client.journal.add("gone", self._name, number, begin, end)
        self.positions[number] = end


class VerifiableMember(VerifiableReader):
    """A member of the load's consumer group. It may be given anything again, in any order."""

    def __init__(self, client: Client, begins: Sequence[int]) -> None:
        """It has not joined yet."""
        super().__init__(client, begins)
        self.given: list[set[int]] = [set() for _ in begins]
        """Offsets by partition, of this part of the history."""

    def _consumer(self) -> Consumer:
        load = self.client.load
        return Consumer(
            load.topic,
            bootstrap_servers=load.bootstrap_servers,
            client_id=self._name,
            group_id=load.group,
            dead_letter_topic=None,
        )

    def _take(self, consumer: Consumer, records: list[Record]) -> None:
        new = [record for record in records if record.offset >= self._begins[record.partition]]
        self.client.journal.add_read("given", self._name, map(row_of, new))
        for record in new:
            self.given[record.partition].add(record.offset)
        for record in records:
            consumer.ack(record)


def were_given(
    members: Sequence[VerifiableMember], begins: Sequence[int], ends: Sequence[int]
) -> bool:
    """Whether members together were given every offset of [begin, end) of each partition."""
    return all(
        set(range(begin, end)) <= set().union(*(member.given[number] for member in members))
        for number, (begin, end) in enumerate(zip(begins, ends, strict=True))
    )
