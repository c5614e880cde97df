"""Real members' cores and a real broker's, with a slow line between them and whimsical users.

The simulator has hostile disks and leaders, and applications that only read and settle. Here it is
the applications that do everything: they pause, seek, commit, close and die, over keys and with
buffers that hold a fraction of the backlog.
"""

import contextlib
import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

import msgspec

from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.ledger import Ledger
from ringlog.client import group_messages as g
from ringlog.client import messages as m
from ringlog.client.ahead import Ahead
from ringlog.client.errors import DeadlineExceeded, DeserializationFailed
from ringlog.client.fetch_requests import FetchLimits
from ringlog.client.fetcher import OWNER, Fetcher
from ringlog.client.group.core import GroupCore
from ringlog.client.group.listing import Listing
from ringlog.client.group.member import Member
from ringlog.client.hand_out import HandOut
from ringlog.client.metadata import MetadataCache
from ringlog.client.record import Record
from ringlog.client.requests import API_OF, Answer
from ringlog.client.retry import Backoff
from ringlog.storage.record_codec import encode_batch
from ringlog.storage.types import TopicPartition
from tests.unit.broker.core_bench import NOW_MS, FakeReply
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, office, records_of

PARTITIONS = 3
STEP_MS = 20
ALWAYS = 1_000

Place = tuple[int, int]
"""Partition and offset."""
OnAnswer = Callable[[Answer, int], None]


class Worker:
    """One process: a member, and an application that has one record at a time."""

    def __init__(self, shop: "Shop") -> None:
        self.shop, rng = shop, shop.rng
        member = Member(
            GROUP,
            "c",
            shop.settings,
            new_id=lambda: rng.randbytes(16).hex(),
            backoff=Backoff(),
            rng=rng,
        )
        limits = FetchLimits(1, 300, 1 << 20, 1 << 20, shop.buffer_bytes)
        self.main, self.ranges = (
            Fetcher(limits, reset=reset, backoff=Backoff(), rng=rng)
            for reset in ("earliest", OWNER)
        )
        self.core = GroupCore(
            member, self.main, self.ranges, reset_ms=m.EARLIEST, request_timeout_ms=3_000
        )
        self.core.join([TOPIC], {shop.topic_uuid: PARTITIONS})
        lock = contextlib.nullcontext()
        self._sources = [
            HandOut(one, lock, None, lambda value: int(value or b""))
            for one in (self.ranges, self.main)
        ]
        self._ahead = Ahead()
        self._polls = rng.random() < 0.5
        self._list: deque[Record] = deque()
        self._outgoing: deque[tuple[m.Message, OnAnswer]] = deque()
        self._asked: list[tuple[FakeReply, OnAnswer]] = []
        self._incoming: deque[tuple[FakeReply, OnAnswer]] = deque()
        self._then: tuple[dict[TopicPartition, int], Callable[[], None]] | None = None
        self.is_in_call = False
        self.busy: Record | None = None

    def step(self) -> None:
        """The client's thread, the line, the application: each gets on a little."""
        shop = self.shop
        now_ms, rng = shop.bench.clock_ms, shop.rng
        for _ in range(min(len(self._incoming), rng.randrange(5))):
            reply, on_answer = self._incoming.popleft()
            is_lost = rng.random() < shop.loses and not isinstance(
                reply.body, m.MetadataResponse | g.CommitOffsetsResponse
            )
            answer = Answer(reply.body, reply.frames, error=reply.error)
            on_answer(Answer(error=DeadlineExceeded("lost")) if is_lost else answer, now_ms)
        for ask in self.core.turn(now_ms):
            self._send(ask.body, ask.on_answer)
        for fetcher in (self.main, self.ranges):
            for request in fetcher.turn(now_ms, shop.metadata):
                self._send(request.body, partial(fetcher.on_answer, request))
        for _ in range(min(len(self._outgoing), rng.randrange(5))):
            body, on_answer = self._outgoing.popleft()
            self._asked.append((shop.bench.send(API_OF[type(body)], body), on_answer))
        shop.bench.settle()
        assert not any(one.is_pinned for one in self.core.holdings.values()), "left behind"
        self._incoming += (one for one in self._asked if one[0].done)
        self._asked = [one for one in self._asked if not one[0].done]
        if self._then is not None and self.core.is_flushed(self._then[0]):
            (_, then), self._then = self._then, None
            then()
        for _ in range(0 if self.is_in_call else rng.choice((0, 0, 1, 4))):
            self._work(now_ms)

    def _send(self, body: m.Message, on_answer: OnAnswer) -> None:
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(body), type=type(body))
        self._outgoing.append((sent, on_answer))

    def _work(self, now_ms: int) -> None:
        core, held = self.core, self.core.held
        if self.busy is not None:
            record, self.busy = self.busy, None
            if self.shop.succeeds(record):
                held.ack(record)
            elif held.fail(record, g.NACK, -1, "bad"):
                core.failed(record)
                self._list = deque(one for one in self._list if not self.shop.waits(one, record))
        if not self._list:
            self._take(now_ms)
        if self._list:
            self.busy = held.current = self._list.popleft()
            self.shop.begins(self.busy)

    def _take(self, now_ms: int) -> None:
        core = self.core
        while core.attention:
            notice = core.take_notice(self._ahead)
            for holding in notice.revoked if notice else ():
                holding.is_reported = True
        if not self._ahead:
            core.held.listing = Listing(now_ms) if self._polls else None
            left = self.shop.rng.choice((1, 5, 500))
            try:
                for source in self._sources:
                    left -= source.take(left, self._ahead.extend, raises=not self._ahead)
            except DeserializationFailed as error:
                self._list.append(error.record)
                return
        if not self._ahead:
            core.held.ask()
        elif self._polls or core.may_begin(now_ms):
            self._list += self._ahead.take(500 if self._polls else 1)

    def pause(self, partition: TopicPartition) -> None:
        """As `Consumer.pause`."""
        self.core.paused.add(partition)
        self.core.give_back(self._ahead.drop(self.core.paused))
        self.core.shut()

    def seek_back(self, partition: TopicPartition) -> None:
        """As `Consumer.seek`, to before all that was taken out and not begun."""
        slot = self.main.slots.get(partition)
        if slot is None or self.core.is_shared or self.core.attention or self._list or self._ahead:
            return
        if self.core.holdings[partition].begun:
            offset = max(0, slot.position - self.shop.rng.randrange(8))
            self.core.sought(partition, ())
            self.main.seek(slot, offset)
            self.core.holdings[partition].landed()

    def commit(self, partition: TopicPartition) -> None:
        """As `Consumer.commit`, of the first offset that is not through."""
        holding, member = self.core.holdings.get(partition), self.core.member
        if holding is None or not holding.begun or self.core.is_shared:
            return

        def ask() -> None:
            row = holding.commit_row(self.shop.first_open(partition.partition))
            body = g.CommitOffsetsRequest(GROUP, member.member_id, member.epoch, [row])
            self._send(body, lambda *_: self._send(body, partial(told, row)))  # as after a failover

        def told(row: g.CommitPartition, answer: Answer, now_ms: int) -> None:
            self.is_in_call = False
            is_held = self.core.holdings.get(partition) is holding
            body = answer.body if is_held else None
            if isinstance(body, g.CommitOffsetsResponse) and body.results[0].ledger is not None:
                holding.on_committed(row, body.results[0].ledger, now_ms)

        self._flush(ask)

    def close(self) -> None:
        """As `Consumer.close`."""
        self.core.stop()
        self.core.give_back(self._ahead.drop(self.core.holdings.keys()))
        self._flush(self.core.member.leave)

    def _flush(self, then: Callable[[], None]) -> None:
        self.is_in_call = True
        self._then = self.core.flush(self.shop.bench.clock_ms), then


class Shop:
    """The broker, the workers, and what is known to have happened to each record."""

    def __init__(self, seed: int, settings: g.GroupSettings, buffer_bytes: int) -> None:
        self.rng = random.Random(seed)
        self.settings, self.buffer_bytes = settings, buffer_bytes
        self.bench, _, self.topic_uuid = office(PARTITIONS)
        self.metadata = MetadataCache()
        self.metadata.apply(
            self.bench.ask(m.ApiKey.METADATA, m.MetadataRequest([TOPIC]), m.MetadataResponse)
        )
        self.keys: list[list[bytes]] = [[] for _ in range(PARTITIONS)]
        self.may_repeat = True
        self.loses = 0.0
        """Share of answers."""
        self.suspects: set[Place] = set()
        """What failed, or was being worked on when its process died."""
        self._through: set[Place] = set()
        """Processed, deleted, or on its way to the dead letters."""
        self._failures: Counter[Place] = Counter()
        self._read_to = [0] * PARTITIONS
        self.workers = [Worker(self)]

    def fill(self, partition: int) -> None:
        """One more batch."""
        keys = [b"%d" % self.rng.randrange(3) for _ in range(self.rng.randint(1, 8))]
        values = self.rng.choices((b"1", b"no number"), (19, 1), k=len(keys))
        for key in keys:
            (times,) = self.rng.choices((0, 1, ALWAYS), (80, 15, 5))
            self._failures[partition, len(self.keys[partition])] = times
            self.keys[partition].append(key)
        self.bench.produce(
            encode_batch(values, keys=keys, timestamps=NOW_MS), topic=TOPIC, partition=partition
        )

    def delete(self, partition: int) -> None:
        """Retention takes a few records that are not through."""
        offset = min(len(self.keys[partition]), self.first_open(partition) + self.rng.randrange(4))
        body = m.DeleteRecordsRequest(TOPIC, b"", partition, offset, 10_000)
        self.bench.ask(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
        self._through.update((partition, at) for at in range(offset))

    def step(self) -> None:
        """Time passes; no committed offset passes a record that is not through."""
        self.bench.advance(STEP_MS)
        for worker in self.workers:
            worker.step()
        self.workers = [one for one in self.workers if not one.core.is_idle]
        for ledger in self.ledgers():
            assert ledger.committed <= self.first_open(ledger.partition), "it was passed over"

    def ledgers(self) -> list[Ledger]:
        """As the coordinator has them."""
        coordinator = self.bench.core._groups._host.coordinators()[g.coordinator_partition(GROUP)]
        assert isinstance(coordinator, GroupCoordinator)
        group = coordinator.desk.groups.get(GROUP)
        return [] if group is None else list(group.ledgers.values())

    def first_open(self, partition: int) -> int:
        """The oldest offset that is not through. No neighbour is among the dead letters."""
        for ledger in (one for one in self.ledgers() if one.partition == partition):
            parked = {at for start, end, _ in ledger.parking for at in range(start, end)}
            if ledger.parked > self._read_to[partition]:
                self._read_to[partition] = ledger.parked
                letters = records_of(self.bench, f"{TOPIC}.{GROUP}.dlq", partition)
                parked |= {int(dict(one.headers)["ringlog.dlq.offset"] or b"") for one in letters}
            places = {(partition, at) for at in parked}
            assert places <= self.suspects, "a neighbour is parked"
            self._through |= places
        end = len(self.keys[partition])
        return next((at for at in range(end) if (partition, at) not in self._through), end)

    def waits(self, record: Record, older: Record) -> bool:
        """Whether the group's order has one record wait for another."""
        return record.partition == older.partition and self._follows(record, older.offset)

    def _follows(self, record: Record, offset: int) -> bool:
        order = "continue" if self.settings.group_mode == "shared" else self.settings.retry_order
        has_key = self.keys[record.partition][offset] == record.key
        return offset < record.offset and (order == "block" or (order == "key" and has_key))

    def begins(self, record: Record) -> None:
        """Nothing overtakes what it has to wait for."""
        is_again = (record.partition, record.offset) in self._through
        assert self.may_repeat or not is_again, f"{record} comes twice"
        for at in range(self.first_open(record.partition), record.offset):
            is_through = (record.partition, at) in self._through
            assert is_through or not self._follows(record, at), f"{record} overtakes {at}"

    def succeeds(self, record: Record) -> bool:
        """The handler ends."""
        place = record.partition, record.offset
        self._failures[place] -= 1
        is_good = self._failures[place] < 0
        (self._through if is_good else self.suspects).add(place)
        return is_good
