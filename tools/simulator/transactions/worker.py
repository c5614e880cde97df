"""A careless transactional worker, which the brokers alone must keep from doing harm.

It speaks the wire protocol. It processes records that may be finished, dawdles past its timeout,
abandons transactions, and shares its transactional id with another worker. A second client repeats
its requests and its markers seconds later.
"""

import random
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.client import errors
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader, Request, Response, Route
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import transactions as tx
from ringlog.storage.records.batch import HEADER_SIZE, TRANSACTIONAL_FLAG, pack_header, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Buffer, TopicPartition
from ringlog.tools.history.transactions import ABORTED, COMMITTED, UNKNOWN, Transaction
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind

if TYPE_CHECKING:
    from ringlog.tools.simulator.transactions.world import TransactionWorld


INPUT, OUTPUT, STATE = "in", "out", "state"
GROUP_ID = "workers"
INPUT_RECORDS = 2_000
TIMEOUT_MS = 1_500
_ANY_ATTEMPT = 1_000_000
_GROUP = AtLeader(g.GROUPS_TOPIC, g.coordinator_partition(GROUP_ID))


def send(
    client: ClientProcess, route: Route, body: m.Message, frames: Sequence[Buffer] = ()
) -> Pending[Response]:
    """Send a request, with retries."""
    pending: Pending[Response] = Pending()

    def done(answer: Response, _now_ms: int) -> None:
        pending.complete(answer)

    request = Request(
        route, body, frames, timeout_ms=6_000, on_done=done, retry_partition_errors=True
    )
    client.later(1, Kind.CALL, lambda _: client.submit(request))
    return pending


async def finished_inputs(client: ClientProcess) -> dict[int, RangeSet]:
    """Return the offsets that the group has finished, by partition. Raises RinglogError."""
    answer = await send(client, _GROUP, g.FetchCommittedRequest(GROUP_ID, with_settled=True))
    return {
        row.partition: RangeSet([*((0, row.offset) if row.offset > 0 else ()), *row.settled])
        for row in answer.expect(g.FetchCommittedResponse).partitions
    }


class Worker:
    """Turns each input into records of several partitions, one of them compacted."""

    def __init__(
        self, world: TransactionWorld, client: ClientProcess, name: str, pause_ms: int = 0
    ) -> None:
        self._pause_ms = pause_ms
        self.is_running = True
        self.is_stopped = False
        self._world, self._client, self._name = world, client, name
        self._history = world.transactions
        self._rng: random.Random = world.stream(f"worker {client.name}")
        self._coordinator = AtLeader(g.GROUPS_TOPIC, g.coordinator_partition(name))
        self._producer: tuple[int, int] | None = None
        self._initialized_us = 0
        self._member: tuple[str, int] = ("", g.JOINING)
        self._owned: list[int] = []
        client.call(Task(self._run()).resume)

    async def _run(self) -> None:
        while not self.is_stopped:
            await self._sleep(self._pause_ms + self._rng.choice((1, 10, 100)))
            try:
                if self._producer is None:
                    await self._initialize()
                await self._transact(await self._take())
            except errors.UnknownMember:
                self._member = ("", g.JOINING)
            except errors.RinglogError:
                await self._sleep(200)
        self.is_running = False

    async def _initialize(self) -> None:
        await self._sleep(self._rng.randrange(1, 2_000))
        if g.GROUPS_TOPIC not in self._world.topics:
            prepare = g.PrepareGroupRequest(GROUP_ID, [], "", 5_000)
            await self._call(AT_CONTROLLER, prepare, g.PrepareGroupResponse)
        began_us = self._world.events.now_us
        init = tx.InitTransactionsRequest(self._name, TIMEOUT_MS, self._rng.randbytes(16))
        given = await self._call(self._coordinator, init, tx.InitTransactionsResponse)
        self._producer = given.producer_id, given.producer_epoch
        self._initialized_us = self._world.events.now_us
        self._world.takeovers[self._name] = max(began_us, self._world.takeovers.get(self._name, 0))

    async def _take(self) -> list[tuple[int, int]]:
        """Stay in the group, and return some (partition, offset) pairs to process."""
        rng, uuid, mode = self._rng, self._world.topics[INPUT].topic_uuid, self._world.group_mode
        member_id, epoch = self._member[0] or rng.randbytes(16).hex(), self._member[1]
        settings = g.GroupSettings(mode, session_timeout_ms=2_000, dead_letter_topic="")
        owned = [g.PartitionSet(INPUT, uuid, self._owned)]
        beat = g.GroupHeartbeatRequest(GROUP_ID, member_id, epoch, "", 0, [INPUT], settings, owned)
        answer = await self._call(_GROUP, beat, g.GroupHeartbeatResponse)
        self._member = member = member_id, answer.member_epoch
        if answer.assignment is not None:
            self._owned = [grant.partition for grant in answer.assignment]
        finished = await finished_inputs(self._client)
        if rows := [g.CommitPartition(INPUT, uuid, n, 0) for n in self._owned if n not in finished]:
            begin = g.CommitOffsetsRequest(GROUP_ID, *member, rows, only_first=True)
            await self._call(_GROUP, begin, g.CommitOffsetsResponse)
            return []
        if mode == "shared":
            acquire = g.AcquireRequest(GROUP_ID, *member, 2, 0, held=[])
            ranges = (await self._call(_GROUP, acquire, g.AcquireResponse)).ranges
            firsts = [(one.partition, one.start) for one in ranges]
        else:
            firsts = [(number, finished[number].first_gap(0)) for number in self._owned]
        back = rng.random() < 0.1
        return sorted({(n, max(0, at - back)) for n, at in firsts if at < INPUT_RECORDS})

    async def _transact(self, inputs: list[tuple[int, int]]) -> None:
        assert self._producer is not None
        rng, producer = self._rng, self._producer
        transaction = self._history.begin(self._client.name)
        transaction.inputs += inputs
        sequences: dict[TopicPartition, int] = {}
        places = [place for place in self._world.partitions if place.topic != INPUT]
        commit = rng.random() < 0.8
        try:
            for place in [TopicPartition(OUTPUT, 0), *rng.choices(places, k=rng.randrange(4))]:
                await self._write(transaction, place, sequences)
                await self._sleep(2 * TIMEOUT_MS if rng.random() < 0.015 else 1)
            if inputs:
                await self._hold(inputs)
        except errors.RinglogError:
            commit = False
        if rng.random() < 0.03:  # as if the process had crashed
            transaction.outcome, self._producer = ABORTED, None
            return
        topic_uuid = self._world.topics[OUTPUT].topic_uuid
        check = tx.CheckTransactionRequest(producer[0], tx.Participant(OUTPUT, topic_uuid, 0))
        status = (await send(self._client, self._coordinator, check)).body
        await self._end(transaction, commit=commit)
        is_own = self._producer is not None  # otherwise the status may be its successor's
        if is_own and isinstance(status, tx.TransactionStatus) and status.state == tx.OPEN:
            self._repeat_markers(producer[0], status.number, transaction, sequences)

    async def _write(
        self, transaction: Transaction, place: TopicPartition, sequences: dict[TopicPartition, int]
    ) -> None:
        assert self._producer is not None
        sequence = sequences[place] = sequences.get(place, -1) + 1
        value, key = (
            f"{transaction.name} {place} {sequence}".encode(),
            self._rng.randbytes(1)[0] % 3,
        )
        self._history.write(transaction, value, may_vanish=place.topic == STATE)
        plain = encode_batch(
            [value], keys=[b"%d" % key], timestamps=1, base_sequence=sequence,
            producer_id=self._producer[0], producer_epoch=self._producer[1],
        )  # fmt: skip
        header, records = read_header(plain), plain[HEADER_SIZE:]
        batch = pack_header(replace(header, attributes=TRANSACTIONAL_FLAG), records) + records
        row = m.ProducePartition(place.topic, b"", place.partition)
        produce = m.ProduceRequest(m.ACKS_ALL, 3_000, [row])
        self._repeat_later(AtLeader(*place), produce, [batch])
        (result,) = (
            await self._call(AtLeader(*place), produce, m.ProduceResponse, [batch])
        ).results
        if result.error is not None:
            raise errors.error_from(result.error)
        if place.topic == STATE:
            self._world.updates.append((place, key, result.base_offset, value))

    async def _hold(self, inputs: list[tuple[int, int]]) -> None:
        assert self._producer is not None
        uuid = self._world.topics[INPUT].topic_uuid
        rows = [
            tx.HeldRecords(
                uuid, number, [(at, at + 1, _ANY_ATTEMPT) for n, at in inputs if n == number]
            )
            for number in sorted({number for number, _ in inputs})
        ]
        hold = tx.HoldAcksRequest(GROUP_ID, *self._member, *self._producer, rows)
        self._repeat_later(_GROUP, hold)
        await self._call(_GROUP, hold, m.Done)

    async def _end(self, transaction: Transaction, *, commit: bool) -> None:
        assert self._producer is not None
        transaction.outcome = UNKNOWN if commit else ABORTED
        transaction.was_fenced = self._world.takeovers[self._name] > self._initialized_us
        end = tx.EndTransactionRequest(self._name, *self._producer, commit)
        self._repeat_later(self._coordinator, end)
        self._producer = None
        with suppress(errors.RinglogError):
            answer = await self._call(self._coordinator, end, tx.EndTransactionResponse)
            transaction.outcome = COMMITTED if answer.committed else ABORTED
            self._producer = answer.producer_id, answer.producer_epoch

    def _repeat_markers(
        self,
        producer_id: int,
        number: int,
        transaction: Transaction,
        places: dict[TopicPartition, int],
    ) -> None:
        marker = partial(
            tx.WriteMarkerRequest, producer_id, number, transaction.outcome == COMMITTED
        )
        self._repeat_later(_GROUP, marker(tx.Participant(GROUP_ID)))
        for topic, partition in places:
            to = tx.Participant(topic, self._world.topics[topic].topic_uuid, partition)
            self._repeat_later(AtLeader(topic, partition), marker(to))

    def _repeat_later(self, route: Route, body: m.Message, frames: Sequence[Buffer] = ()) -> None:
        def again(_: object) -> None:
            send(self._world.ghost, route, body, frames)

        if self._rng.random() < 0.15:
            ghost, delay_us = self._world.ghost, int(10 ** self._rng.uniform(3, 6.5))
            ghost.later(delay_us, Kind.CALL, again)

    async def _call[M: m.Message](
        self, route: Route, body: m.Message, kind: type[M], frames: Sequence[Buffer] = ()
    ) -> M:
        return (await send(self._client, route, body, frames)).expect(kind)

    def _sleep(self, wait_ms: int) -> Pending[None]:
        pending: Pending[None] = Pending()
        self._client.later(1_000 * wait_ms, Kind.CALL, pending.complete)
        return pending
