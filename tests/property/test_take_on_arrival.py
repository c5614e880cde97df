"""A member delivers the same records in the same order, whichever thread decodes them.

Two members with their own brokers go through one random script on a simulated clock. The second
never takes records on arrival. Events fall between polls, into the wait, and between a response and
the wake-up of the polling thread, where the first member has prefetched records and the second has
only buffered them.
"""

import inspect
import json
import random
from collections import Counter, deque
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from ringlog.client import Consumer, CorruptRecord, DeserializationFailed
from ringlog.client.consumer import wiring
from ringlog.client.consumer.config import configure
from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.errors import RinglogError
from ringlog.client.fetch.io_driver import HANDOVER_MS
from ringlog.client.fetch.requests import LeaderRequest
from ringlog.client.group.member import TICK_MS
from ringlog.client.network import engine
from ringlog.client.network.operations import RunCallback
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import (
    FetchRequest,
    FetchResponse,
    ListOffsetsRequest,
    MetadataRequest,
    MetadataResponse,
    TopicMetadata,
)
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    pack_header,
    read_header,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.gaps import gap_batch
from ringlog.storage.types import TopicPartition
from tests.fixtures.software import COMPILER, require
from tests.unit.client.agent_world import FakeNetworkClient
from tests.unit.client.fetch_world import Leader, metadata_of
from tests.unit.client.group.scripted_coordinator import UUID, Coordinator

PARTITIONS = 3
ODD_BATCHES = ["compressed", "transaction", "compacted", "gap", "lost", "corrupt", "bad", "null"]
EVENTS = ["pause", "resume", "seek", "revoke", "grant", "nack", "reject", "ack", "time", "expire"]
RETRY_MS = 8_000
"""Retries fall due only when the script waits this long, before records arrive. One that fell due
later could come before or after those records on either path, depending on the wake-up's timing.
"""


def batch_of(kind, base, count):
    """Encode `count` offsets, of which some may have no record."""
    if kind in {"gap", "lost"}:
        return gap_batch(base, base + count, 1, lost=kind == "lost")
    offsets = range(base, base + max(1, count - (kind == "compacted")))
    values = [json.dumps({"at": offset}).encode() for offset in offsets]
    values[-1] = {"bad": b"{", "null": None}.get(kind, values[-1])
    batch = encode_batch(
        values,
        keys=[b"%d" % (offset % 3) for offset in offsets],
        headers=[[("h", b"%d" % offset)] for offset in offsets],
        timestamps=[1_000 * offset for offset in offsets],
        base_offset=base,
        leader_epoch=1,
        compression="lz4" if kind == "compressed" else None,
        **({"producer_id": 7, "producer_epoch": 0, "base_sequence": 0} if count % 2 else {}),
    )
    header = replace(read_header(batch), last_offset_delta=count - 1)
    if kind == "transaction":
        header = replace(header, attributes=TRANSACTIONAL_FLAG)
    batch = pack_header(header, batch[HEADER_SIZE:]) + batch[HEADER_SIZE:]
    return batch[:-1] + b"?" if kind == "corrupt" else batch


class Host:
    """Runs a consumer's agents on this thread, against leaders with standing fetches."""

    forked = False
    is_io_thread = False

    def __init__(self, config, retry_order):
        self.config = config
        self.network = FakeNetworkClient(metadata_of(PARTITIONS))
        self.leader = Leader(PARTITIONS)
        self.leader.cuts = False
        self.coordinator = Coordinator({"t": PARTITIONS}, retry_order=retry_order)
        self.now_ms = 1_000
        self._deadline_ms = 0
        self._agents = []
        self._posted = deque()
        self._waiting = []
        self._parked = {}

    def attach(self, agent):
        self._agents.append(agent)

    def post(self, call):
        self._posted.append(call)

    def check_not_io_thread(self, _what):
        pass

    def append(self, partition, kind, count):
        base = self.leader.end[partition]
        self.leader.batches[partition].append((base, count, batch_of(kind, base, count)))
        self.leader.epochs[partition] += [1] * count
        self.leader.end[partition] += count

    def run(self, ms=0):
        """Advance the clock, and run until idle. Like the engine, skip quiet interim responses."""
        self.now_ms += ms
        for _ in range(200):
            if not (self._respond() or self._posted or self._deadline_ms <= self.now_ms):
                return
            while self._posted:
                self._posted.popleft()(self.now_ms)
            deadlines = [agent.tick(self.now_ms) for agent in self._agents]
            self._deadline_ms = min(filter(None, deadlines), default=self.now_ms + 1_000)
        raise AssertionError("the member never becomes idle")

    def _respond(self):
        for request in self.network.submitted:
            if isinstance(request.body, FetchRequest) and request.body.session_id > 0:
                session = self._parked.setdefault((request.route, request.body.session_id), {})
                session.update((row.partition, row) for row in request.body.partitions)
            self._waiting.append((request, self.now_ms))
        self.network.submitted = []
        has_news = False
        for request, sent_ms in list(self._waiting):
            is_over = self.now_ms >= sent_ms + 500
            if isinstance(request.body, FetchRequest) and request.body.session_id > 0:
                has_news |= self._push(request)
                response = self._end_of_standing_fetch(request, is_over=is_over)
            else:
                response = self._response_to(request, is_over=is_over)
            if response is not None:
                self._waiting.remove((request, sent_ms))
                request.on_done(response, self.now_ms)
                has_news = True
        return has_news

    def _push(self, request):
        """Send new records in an interim response. Return True if the agents must run."""
        parked = self._parked[request.route, request.body.session_id]
        rows = tuple(row for row in parked.values() if row.offset < self.leader.end[row.partition])
        if not rows or self._is_replaced(request):
            return False
        frames = []
        results = [self.leader.fetch(row, frames, 1 << 20) for row in rows]
        for row in rows:
            parked[row.partition] = replace(row, offset=self.leader.end[row.partition])
        body = FetchResponse(results, request.body.session_id, rows, is_interim=True)
        return not request.on_interim(Response(body, frames), self.now_ms)

    def _is_replaced(self, request):
        fetches = [one.body for one, _ in self._waiting if isinstance(one.body, FetchRequest)]
        session = [one for one in fetches if one.session_id == request.body.session_id]
        return session[-1] is not request.body

    def _end_of_standing_fetch(self, request, *, is_over):
        if is_over or self._is_replaced(request):
            return Response(FetchResponse([], request.body.session_id))
        return None

    def _response_to(self, request, *, is_over):
        body = request.body
        if isinstance(body, MetadataRequest):
            rows = [TopicMetadata(name, b"", []) for name in body.topics or []]
            return Response(MetadataResponse("c", 0, [], rows))
        if isinstance(body, FetchRequest | ListOffsetsRequest):
            response = self.leader.answer(LeaderRequest(request.route.broker_id, body, [], []))
            if isinstance(body, ListOffsetsRequest):
                return response
            response.body.session_id = 0  # which offers sessions
            return response if response.frames or is_over else None
        answer = self.coordinator.serve(body)
        if isinstance(answer, RinglogError):
            return Response(error=answer)
        if answer is None and not is_over:
            return None
        return Response(answer or self.coordinator.nothing_new(body))


class Application:
    """Follows a script, and notes everything that its member gives it."""

    def __init__(self, seed, *, takes_on_arrival, retry_order=None):
        rng = self.rng = random.Random(seed)
        parameters = inspect.signature(Consumer).parameters.values()
        arguments = {one.name: one.default for one in parameters} | {
            "bootstrap_servers": "127.0.0.1:1",
            "group_id": "g",
            "value_deserializer": rng.choice([None, "json"]),
        }
        config, io_config = configure(arguments)
        self.host = Host(io_config, retry_order or rng.choice(["continue", "key", "block"]))
        self.received = {partition: [] for partition in range(PARTITIONS)}
        self.held = []
        self.arrivals = Counter()
        self.consumer = ConsumerCore()
        self.consumer._client = self.host
        with patch.object(wiring, "new_rng", lambda: random.Random(seed)):
            self.consumer._set_up(self.host, config, self._on_lost)
        poller = self.consumer._poller
        take = poller.take_on_arrival

        def take_on_arrival(most):
            is_taken = takes_on_arrival and take(most)
            self.arrivals[is_taken] += 1
            return is_taken

        poller.take_on_arrival = take_on_arrival

    def _on_lost(self, lost):
        self.received[lost.partition.partition].append(lost)

    @contextmanager
    def joined(self):
        with patch.object(engine, "monotonic_ns", lambda: self.host.now_ms * 1_000_000):
            self.consumer._group.core.join(["t"], {UUID: PARTITIONS})
            self._drain()
            yield

    def poll_for_one_more(self, after_ms):
        """Let a record of partition 0 arrive for a waiting poll. Return all its deliveries."""
        poll = self.consumer._do_poll(60, 500)
        assert self._advance(poll)
        self.host.run(after_ms)
        self.host.run()
        self.host.append(0, "plain", 1)
        self.host.run()
        assert not self._advance(poll)
        return [(one.offset, one.attempt) for one in self.received[0]]

    def play(self):
        with self.joined():
            for number in range(30):
                self._round(waits_for_retries=number % 12 == 11)
            self.consumer.resume()
            self.host.coordinator.pinned = None
            for _ in range(8):
                while self.held:
                    self.consumer.ack(self.held.pop())
                self.host.run(RETRY_MS // 4)
                self._drain()
        ledgers = map(self.host.coordinator.ledger, range(PARTITIONS))
        return self.received, [(one.committed, sorted(one.parked)) for one in ledgers]

    def _round(self, *, waits_for_retries):
        """Let records arrive for a waiting poll, with an event on either side."""
        rng = self.rng
        poll = self.consumer._do_poll(60, rng.choice([1, 3, 500]))
        is_waiting = self._advance(poll)
        assert is_waiting, "everything has been drained"
        self.consumer._changed.release()
        self._event()
        for _ in range(RETRY_MS // 500 if waits_for_retries else 0):
            self.host.run(500)
        for _ in range(rng.choice([1, 1, 2, 4])):
            partition = rng.randrange(PARTITIONS)
            for _ in range(rng.choice([1, 1, 3])):
                kind = rng.choice(ODD_BATCHES) if rng.random() < 0.15 else "plain"
                self.host.append(partition, kind, rng.choice([1, 1, 2, 5]))
            if rng.random() < 0.5:
                self.host.run()
        self.host.run()
        has_event = self._event()
        self.consumer._changed.acquire()
        if rng.random() < 0.1 or self._advance(poll):
            with pytest.raises(KeyboardInterrupt):
                poll.throw(KeyboardInterrupt())
        self._drain()
        if has_event:  # records that it took back are fetched again by the next tick
            self.host.run(TICK_MS)
            self._drain()
        for _ in range(rng.randrange(6)):
            if self.held:
                self.consumer.ack(self.held.pop(0))
        self.host.run(rng.choice([1, 10, 60]))
        self._drain()

    def _event(self):
        rng, consumer, coordinator = self.rng, self.consumer, self.host.coordinator
        name = rng.choice(EVENTS) if rng.random() < 0.3 else None
        partition = TopicPartition("t", rng.randrange(PARTITIONS))
        back = rng.randrange(6)
        if name == "pause" and partition in consumer.assignment:
            consumer.pause(partition)
        elif name == "resume":
            consumer.resume()
        elif name == "seek" and partition in consumer.assignment:
            consumer.seek(*partition, max(0, self.host.leader.end[partition.partition] - back))
        elif name == "revoke":
            others = {("t", number) for number in range(PARTITIONS)} - {partition}
            coordinator.pinned = dict.fromkeys(others, next(iter(coordinator.members)))
        elif name == "grant":
            coordinator.pinned = None
        elif name == "expire" and not back:
            coordinator.members.clear()
            coordinator.pinned = None
        elif name == "nack" and self.held:
            consumer.nack(self.held.pop(back % len(self.held)), RETRY_MS)
        elif name in {"reject", "ack"} and self.held:
            getattr(consumer, name)(self.held.pop(back % len(self.held)))
        if name is not None:
            self.host.run()
            self.host.run(TICK_MS if name == "time" else HANDOVER_MS)  # so that the member steps
        return name is not None

    def _drain(self):
        """Poll until three polls in a row find nothing, not even a gap to pass."""
        idle = 0
        while idle < 3:
            before = sum(map(len, self.received.values()))
            assert before < 2_000, [received[-2:] for received in self.received.values()]
            self.host.run()
            self._advance(self.consumer._do_poll(0, 500))
            idle = idle + 1 if before == sum(map(len, self.received.values())) else 0
        self.host.run()

    def _advance(self, poll):
        """Run a poll until it waits or ends. Return True if it waits."""
        try:
            while isinstance(action := next(poll), RunCallback):
                action.call()
        except StopIteration as end:
            records = end.value.copy()  # a loop over the list itself runs the client's code
            for record in records:
                self.received[record.partition].append(record)
            self.held += records
            self.held.sort(key=lambda one: (one.offset, one.partition, one.attempt))
        except DeserializationFailed as error:
            self.received[error.record.partition].append(str(error))
            self.consumer.ack(error.record)
        except CorruptRecord as error:
            self._repair_and_read_again(error)
        else:
            return True
        return False

    def _repair_and_read_again(self, error):
        name, _, _, offset = error.cause.partition(":")[0].split()
        number = int(name.removeprefix("t-"))
        self.received[number].append(error.cause)
        batches = self.host.leader.batches[number]
        for index, (base, count, batch) in enumerate(batches):
            if base + count > int(offset) and batch.endswith(b"?"):
                batches[index] = base, count, batch_of("plain", base, count)
                break
        if TopicPartition("t", number) in self.consumer.assignment:
            self.consumer.seek("t", number, int(offset))


@settings(max_examples=settings().max_examples // 2)
@given(seed=st.integers(0, 2**32))
def test_both_paths_deliver_the_same_records_in_the_same_order(seed):
    assert (
        Application(seed, takes_on_arrival=True).play()
        == Application(seed, takes_on_arrival=False).play()
    )


def test_the_scripts_use_both_paths():
    require(*COMPILER)
    arrivals = Counter()
    for seed in range(5):
        application = Application(seed, takes_on_arrival=True)
        application.play()
        arrivals += application.arrivals
    assert min(arrivals[True], arrivals[False]) > 20


def test_a_new_record_does_not_overtake_a_retry_that_is_fetched():
    require(*COMPILER)
    application = Application(0, takes_on_arrival=True, retry_order="continue")
    with application.joined():
        for _ in range(5):
            application.poll_for_one_more(TICK_MS)
        assert application.arrivals[True]
        application.consumer.nack(application.held[0], TICK_MS)
        application.host.run()
        assert application.poll_for_one_more(2 * TICK_MS)[-2:] == [(0, 2), (5, 1)]
