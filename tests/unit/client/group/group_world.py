"""A single-threaded simulation of group members, a partition leader and a coordinator."""

import contextlib
import itertools
import random

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.errors import RinglogError, UnknownTopic
from ringlog.client.fetch.fetcher import RESET_BY_OWNER, Fetcher
from ringlog.client.fetch.requests import LeaderRequest
from ringlog.client.group.config import WaitingConfig
from ringlog.client.group.joining.coordinator_client import CoordinatorRequest
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.joining.rebalance_listener import Notice
from ringlog.client.network.requests import Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.groups import AcquireRequest, GroupHeartbeatRequest, GroupSettings
from ringlog.client.protocol.messages import (
    EARLIEST,
    FetchResponse,
    Message,
    MetadataRequest,
    MetadataResponse,
    TopicMetadata,
)
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.groups.full_scan import ScannedCore
from tests.unit.client.fetch_world import LIMITS, Leader, metadata_of
from tests.unit.client.group.scripted_coordinator import UUID, Coordinator

ZERO = TopicPartition("t", 0)
_ids = itertools.count(1)


class Client:
    """One simulated consumer: its group core, fetchers and prefetch queue."""

    def __init__(
        self, world: GroupWorld, reset_ms: int = EARLIEST, waiting: WaitingConfig | None = None
    ) -> None:
        self.world = world
        rng = random.Random(1)
        self.member = Member(
            "g",
            "c",
            GroupSettings(),
            new_id=lambda: f"m{next(_ids):03}",
            backoff=Backoff(),
            rng=rng,
        )
        self.fetcher = Fetcher(LIMITS, reset="earliest", backoff=Backoff(), rng=rng)
        self.ranges = Fetcher(LIMITS, reset=RESET_BY_OWNER, backoff=Backoff(), rng=rng)
        self.core = ScannedCore(
            self.member,
            self.fetcher,
            self.ranges,
            reset_ms=reset_ms,
            request_timeout_ms=3_000,
            waiting=waiting,
        )
        lock = contextlib.nullcontext()
        self.sources = [RecordDecoder(one, lock, None, None) for one in (self.ranges, self.fetcher)]
        self.prefetched = self.core.prefetched
        self.core.backlog.poll_size = 500
        self.outstanding: list[tuple[CoordinatorRequest, int]] = []
        """The requests that are awaiting a response, with their send times."""
        self.notices: list[Notice] = []
        self.lost = False
        """Whether all requests go unanswered."""
        self.requests: list[Message] = []

    def join(self, *topics: str) -> None:
        names = topics or ("t",)
        self.core.join(names, {UUID: len(self.world.leader.end)})
        self.world.run()

    def turn(self) -> bool:
        """Run one I/O loop iteration. Return True if any response was delivered."""
        world = self.world
        requests = self.core.step(world.now_ms)
        fetches = [
            (fetcher, request)
            for fetcher in (self.fetcher, self.ranges)
            for request in fetcher.build_requests(world.now_ms, world.metadata)
        ]
        for fetcher, request in fetches:
            answer = world.leader.answer(request)
            is_heard = request.broker_id not in world.silent
            if is_heard and (answer.frames or not would_long_poll(answer)):
                fetcher.on_response(request, answer, world.now_ms)
            else:
                world.waiting.append((fetcher, request))
        in_flight, self.outstanding = self.outstanding, []
        self.requests += [ask.body for ask in requests]
        done = bool(fetches and not all(one in world.waiting for one in fetches))
        for ask, asked_ms in in_flight + [(ask, world.now_ms) for ask in requests]:
            answer_now = self.answer(ask)
            waited_ms = world.now_ms - asked_ms
            if answer_now is None and not self.lost and waited_ms >= wait_of(ask):
                answer_now = Response(world.coordinator.nothing_new(ask.body))
            if answer_now is None:
                self.outstanding.append((ask, asked_ms))
            else:
                done = True
                ask.on_response(answer_now, world.now_ms)
        return done

    def answer(self, ask: CoordinatorRequest) -> Response | None:
        body = ask.body
        if self.lost:
            return None
        if isinstance(body, MetadataRequest):
            error = UnknownTopic("not made yet").info() if self.world.coordinator.missing else None
            rows = [TopicMetadata(name, b"", [], error) for name in body.topics or []]
            return Response(MetadataResponse("c", 0, [], rows))
        response = self.world.coordinator.serve(body)
        if isinstance(response, RinglogError):
            return Response(error=response)
        return None if response is None else Response(response)

    # -- Application calls -------------------------------------------------------------------

    def handle_events(self) -> list[Notice]:
        """Handle all pending events, as a thread that is waiting in `poll` would."""
        self.core.in_flight.note_request()
        self.core.backlog.note_request()
        reported = []
        while self.core.has_events:
            notice = self.core.take_notice(self.prefetched)
            if notice is None:
                continue
            for assigned in notice.revoked:
                assigned.is_revocation_reported = True
            reported.append(notice)
        self.notices += reported
        self.world.run()
        return reported

    def take(self, most: int = 1_000) -> list[Record]:
        """Return the records that a poll would return now."""
        self.handle_events()
        records: list[Record] = []
        for source in self.sources:
            source.take(most - len(records), records.extend)
        if records:
            self.core.in_flight.current = records[-1]
        self.world.run()
        return records

    def offsets(self, most: int = 1_000) -> list[int]:
        return [one.offset for one in self.take(most)]

    def later(self, ms: int) -> list[tuple[int, int]]:
        """Advance the clock by `ms`, poll, and return the (offset, attempt) pairs."""
        self.world.run(ms)
        return [(one.offset, one.attempt) for one in self.take()]

    def fill(self, most: int = 500) -> None:
        """Prefetch records as an iteration would."""
        for source in self.sources:
            source.take(most, self.prefetched.extend)

    def ack(self, *records: Record) -> None:
        for record in records:
            assert self.core.in_flight.ack(record), record
        self.world.run()

    def fail(self, record: Record, kind: int = 0, delay_ms: int = -1, reason: str = "bad") -> None:
        assert self.core.fail(record, kind, delay_ms, reason, self.world.now_ms)
        self.world.run()


def would_long_poll(answer: Response) -> bool:
    """Return True if this fetch response has no error, so a leader without data would wait."""
    body = answer.body
    return isinstance(body, FetchResponse) and not any(row.error for row in body.results)


def wait_of(ask: CoordinatorRequest) -> int:
    """Return the request's long-poll time in ms."""
    return ask.body.wait_ms if isinstance(ask.body, GroupHeartbeatRequest | AcquireRequest) else 0


class GroupWorld:
    """The simulated cluster. It has topic `t`, whose values are `<partition>:<offset>`."""

    def __init__(self, partitions: int = 1, **settings: object) -> None:
        self.leader = Leader(partitions)
        self.metadata: MetadataCache = metadata_of(partitions)
        self.coordinator = Coordinator({"t": partitions}, **settings)
        self.now_ms = 1_000
        self.clients: list[Client] = []
        self.waiting: list[tuple[Fetcher, LeaderRequest]] = []
        self.silent: set[int] = set()
        """The brokers whose responses are withheld until the next `append`."""

    def client(self, **settings: object) -> Client:
        client = Client(self, **settings)
        self.clients.append(client)
        return client

    def append(self, count: int, partition: int = 0) -> None:
        self.leader.append(partition, count)
        self.coordinator.ends["t", partition] = self.leader.end[partition]
        waiting, self.waiting = self.waiting, []
        for fetcher, request in waiting:
            fetcher.on_response(request, self.leader.answer(request), self.now_ms)
        self.run()

    def run(self, ms: int = 0) -> None:
        """Advance the clock by `ms` in small steps, running the clients until they are idle."""
        until_ms = self.now_ms + ms
        while True:
            for _ in range(1_000):
                turns = [client.turn() for client in self.clients]
                if not any(turns):
                    break
            else:
                raise AssertionError("the clients never become idle")
            if self.now_ms >= until_ms:
                return
            self.now_ms = min(until_ms, self.now_ms + 50)
            self._end_waits()

    def _end_waits(self) -> None:
        """Complete the long-polling fetches before the client would consider them late."""
        for fetcher, request in list(self.waiting):
            is_due = any(fetch_state.overdue_ms <= self.now_ms for fetch_state in request.states)
            if is_due and request.broker_id not in self.silent:
                self.waiting.remove((fetcher, request))
                fetcher.on_response(request, self.leader.answer(request), self.now_ms)


def joined(records: int = 10, partitions: int = 1, **settings: object) -> tuple[GroupWorld, Client]:
    """Create one member that owns all partitions, each with `records` records."""
    world = GroupWorld(partitions, **settings)
    for partition in range(partitions):
        if records:
            world.append(records, partition)
    client = world.client()
    client.join()
    return world, client
