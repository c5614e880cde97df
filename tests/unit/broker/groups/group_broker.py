"""An in-process broker with real coordinators, and scripted group members."""

import random
from collections.abc import Callable, Sequence
from typing import Any

from ringlog.broker.network.internal_client import OnResponse
from ringlog.client.errors import BrokerError, RinglogError
from ringlog.client.network.requests import API_OF, Response, Route
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import WatchEndsResponse
from ringlog.storage.records.codec import Record, decode_records, encode_batch
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import Bench, FakeReply

GROUP = "billing"
TOPIC = "orders"


class CallbackReply(FakeReply):
    """A fake reply that calls a callback when it is sent or fails."""

    def __init__(self, then: Callable[[FakeReply], None], *, takes_interim: bool = False) -> None:
        super().__init__()
        self._takes_interim = takes_interim
        self._then = then

    def send(self, body: m.Message, frames: Sequence[Buffer] = ()) -> None:
        super().send(body, frames)
        self._then(self)

    def send_interim(self, body: m.Message, frames: Sequence[Buffer]) -> bool:
        if self._takes_interim:
            super().send_interim(body, frames)
            self._then(self.interim.pop())
        return self._takes_interim

    def fail(self, error: BrokerError) -> None:
        super().fail(error)
        self._then(self)


class LoopbackClient:
    """An internal client that sends every request to its own broker."""

    carries_watches = True
    """Whether the coordinator treats its own broker as a remote leader, which tests can fail."""

    def __init__(self) -> None:
        self.bench: Bench | None = None
        self.refuse: Callable[[m.Message], RinglogError | None] = lambda _body: None
        """Returns an error with which to fail a request, or None to send it."""
        self.asked: list[m.Message] = []
        self.last_timeout_ms = 0
        self.closed = False
        self.reports_epochs = True
        """If False, leaders omit epochs from their responses, as older versions do."""

    def request(
        self,
        route: Route,
        body: m.Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
        retry: bool = True,
    ) -> None:
        del route, retry
        self.last_timeout_ms = timeout_ms
        bench = self.bench
        assert bench is not None
        self.asked.append(body)
        refusal = self.refuse(body)
        if refusal is not None:
            bench.post(lambda: on_done(Response(error=refusal)))
            return

        def answered(reply: CallbackReply) -> None:
            if not self.reports_epochs and isinstance(reply.body, WatchEndsResponse):
                for row in reply.body.changed:
                    row.leader_epoch, row.starts = -1, ()
            answer = Response(body=reply.body, frames=reply.frames, error=reply.error)
            bench.post(lambda: on_done(answer))

        def send() -> None:
            bench.send(API_OF[type(body)], body, frames, CallbackReply(answered))

        bench.post(send)

    def set_paths(self, paths) -> None:
        pass

    def close(self) -> None:
        self.closed = True


def group_broker(partitions: int = 2, **settings: Any) -> tuple[Bench, LoopbackClient, bytes]:
    """Start a broker with `TOPIC` and `__groups`. Return it, its client and the topic UUID."""
    client = LoopbackClient()
    bench = Bench(courier=client, **settings)
    client.bench = bench
    topic_uuid = bench.create(TOPIC, partitions)
    request = g.PrepareGroupRequest(GROUP, [], "", 10_000)
    bench.request(m.ApiKey.PREPARE_GROUP, request, g.PrepareGroupResponse)
    return bench, client, topic_uuid


def fill(bench: Bench, count: int, partition: int = 0) -> None:
    """Append records with the values `0`, `1`, ..., each with a key and a header."""
    values = [b"%d" % number for number in range(count)]
    batch = encode_batch(
        values, keys=[b"k" + value for value in values], headers=[(("h", b"x"),)] * count
    )
    bench.produce(batch, topic=TOPIC, partition=partition)


def records_of(bench: Bench, topic: str, partition: int = 0, start: int = 0) -> list[Record]:
    """Return the records of a partition, starting at offset `start`."""
    target = m.FetchPartition(topic, b"", partition, start, 1 << 20)
    reply = bench.send(m.ApiKey.FETCH, m.FetchRequest(0, 0, 1 << 20, [target]))
    bench.settle()
    reply.result(m.FetchResponse)
    found: list[Record] = []
    for frame in reply.frames:
        at = 0
        while at < len(frame):
            size = 12 + int.from_bytes(frame[at + 8 : at + 12], "big")
            found += decode_records(frame[at : at + size])
            at += size
    return found


def restart_after_crash(
    bench: Bench, client: LoopbackClient, mode: CrashMode = CrashMode.LOSE_ALL
) -> Bench:
    """Crash the broker and restart it with the given internal client."""
    disk = bench.disk.crash(random.Random(1), mode)
    after = Bench(disk, life=bench.incarnation + 1, start=False, courier=client)
    after.wall_ms = bench.wall_ms
    client.bench = after
    after.start()
    return after


def broker_with_truncated_log() -> Bench:
    """Return a broker that lost, in a power failure, 10 records that the group had finished.

    The leader reports no epochs, so the group does not rewind.
    """
    bench, _, topic_uuid = group_broker(1)
    body = m.AlterTopicRequest(TOPIC, {"flush.policy": "os"}, 10_000)
    bench.send(m.ApiKey.ALTER_TOPIC, body)
    bench.settle()
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.settle(topic_uuid, [0, 10])
    user.heartbeat(epoch=-1)
    client = LoopbackClient()
    client.reports_epochs = False
    after = restart_after_crash(bench, client)
    assert (committed(after), after.offset_at(m.LATEST, topic=TOPIC)) == ({0: 10}, 0)
    return after


class ScriptedMember:
    """A group member whose requests are scripted by the test."""

    def __init__(self, bench: Bench, name: str = "m", group_id: str = GROUP) -> None:
        self.bench = bench
        self.name = name
        self.group_id = group_id
        self.epoch = 0
        self.held: dict[tuple[bytes, int], g.Grant] = {}

    def join(self, *topics: str, **settings: Any) -> g.GroupHeartbeatResponse:
        """Join the group and return the response."""
        wanted = g.GroupSettings(**settings)
        return self.heartbeat(epoch=g.JOINING, topics=list(topics or (TOPIC,)), settings=wanted)

    def heartbeat(self, epoch: int | None = None, **named: Any) -> g.GroupHeartbeatResponse:
        """Send a heartbeat with no wait, and return the response."""
        reply = self.send_heartbeat(0, epoch=epoch, **named)
        self.bench.settle()
        return self.apply_response(reply)

    def send_heartbeat(
        self,
        wait_ms: int,
        *,
        epoch: int | None = None,
        **named: Any,
    ) -> FakeReply:
        """Send a heartbeat without running the event loop."""
        said = self.epoch if epoch is None else epoch
        body = g.GroupHeartbeatRequest(self.group_id, self.name, said, "client", wait_ms, **named)
        return self.bench.send(m.ApiKey.GROUP_HEARTBEAT, body)

    def apply_response(self, reply: FakeReply) -> g.GroupHeartbeatResponse:
        """Update the member's epoch and assignment from a heartbeat response."""
        answer = reply.result(g.GroupHeartbeatResponse)
        self.epoch = answer.member_epoch
        if answer.assignment is not None:
            self.held = {(row.topic_uuid, row.partition): row for row in answer.assignment}
        return answer

    def owned(self) -> list[g.PartitionSet]:
        """Return the member's partitions in the form that a heartbeat reports them."""
        return [g.PartitionSet(row.topic, key[0], [key[1]]) for key, row in self.held.items()]

    @property
    def numbers(self) -> list[int]:
        """The numbers of the member's partitions, sorted."""
        return sorted(number for _, number in self.held)

    def begin(self, offset: int = 0) -> None:
        """Set the initial offset of each of the member's partitions."""
        rows = [
            g.CommitPartition(row.topic, *key, offset) for key, row in sorted(self.held.items())
        ]
        body = g.CommitOffsetsRequest(self.group_id, self.name, self.epoch, rows, only_first=True)
        answer = self.bench.request(m.ApiKey.COMMIT_OFFSETS, body, g.CommitOffsetsResponse)
        assert all(row.error is None for row in answer.results)

    def settle(
        self,
        topic_uuid: bytes,
        acked: Sequence[int] = (),
        failed: Sequence[g.Failure] = (),
        *,
        partition: int = 0,
        handed_end: int = 0,
        alone: int = g.NO_OFFSET,
    ) -> g.SettleResult:
        """Send acks and failures for one partition, and return the result."""
        reply = self.send_settle(
            topic_uuid, acked, failed, partition=partition, handed_end=handed_end, alone=alone
        )
        self.bench.settle()
        return reply.result(g.SettleResponse).results[0]

    def send_settle(
        self,
        topic_uuid: bytes,
        acked: Sequence[int] = (),
        failed: Sequence[g.Failure] = (),
        *,
        partition: int = 0,
        handed_end: int = 0,
        alone: int = g.NO_OFFSET,
    ) -> FakeReply:
        """Send acks and failures without running the event loop."""
        row = g.SettlePartition(topic_uuid, partition, list(acked), list(failed), handed_end, alone)
        body = g.SettleRequest(self.group_id, self.name, self.epoch, [row])
        return self.bench.send(m.ApiKey.SETTLE, body)

    def acquire(
        self, most: int = 10, wait_ms: int = 0, held: list[g.HeldRanges] | None = None
    ) -> FakeReply:
        """Send an Acquire request without running the event loop."""
        body = g.AcquireRequest(self.group_id, self.name, self.epoch, most, wait_ms, held)
        return self.bench.send(m.ApiKey.ACQUIRE, body)


def shared_pair(bench: Bench) -> tuple[ScriptedMember, ScriptedMember]:
    """Return two members of a shared-mode group whose initial and end offsets are known."""
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(group_mode="shared")
    second.join()
    first.begin()
    bench.advance(60)
    return first, second


def nack(start: int, attempt: int, *, kind: int = g.NACK, delay_ms: int = -1) -> g.Failure:
    """Return a failure for the single record at offset `start`."""
    return g.Failure(start, start + 1, kind, delay_ms, "no good", attempt)


def described(bench: Bench, group_id: str = GROUP) -> ga.DescribeGroupResponse:
    """Return the group's description."""
    return bench.request(
        m.ApiKey.DESCRIBE_GROUP, ga.DescribeGroupRequest(group_id), ga.DescribeGroupResponse
    )


def committed(bench: Bench) -> dict[int, int]:
    """Return the group's committed offsets in `TOPIC`, by partition."""
    body = g.FetchCommittedRequest(GROUP, [TOPIC])
    answer = bench.request(m.ApiKey.FETCH_COMMITTED, body, g.FetchCommittedResponse)
    return {row.partition: row.offset for row in answer.partitions}
