"""Test harness that runs one broker core on a simulated disk, without threads or sockets.

`Bench` is the core's runtime, and the test decides when work runs and when time passes. Flush jobs
queue in `flushes`, worker jobs and posted callbacks in `calls`, and timers in `timers`. `settle`
runs everything that is ready. Set `hold_flushes` or `hold_calls` to pause a queue. The simulator's
runtime cannot be used here, because it schedules this work itself with random delays.
"""

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.core import BrokerCore
from ringlog.broker.network.internal_client import InternalClient, NullInternalClient
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.interface import FlushJob
from ringlog.broker.runtime.links import Links, NoPeers
from ringlog.broker.runtime.timers import HeapTimer, TimerHeap
from ringlog.client.errors import BrokerError, error_from
from ringlog.client.protocol import messages as m
from ringlog.registry.interface import Registry
from ringlog.registry.model import BrokerInfo
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.storage.fs.interface import Directory
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import BrokerId, Buffer, TopicPartition
from ringlog.tools.simulator.cluster.virtual_runtime import run_worker_job
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk

NOW_MS = 1_700_000_000_000


class FakeReply:
    """A `Reply` that records its response or error, and fails the test on a second one."""

    def __init__(self, sender: bytes = b"client") -> None:
        self.body: m.Message | None = None
        self.frames: list[bytes] = []
        self.error: BrokerError | None = None
        self.interim: list[FakeReply] = []
        self.available_bytes = 1 << 30
        self.sender = sender
        self.user = ""
        self.is_connected = True

    @property
    def done(self) -> bool:
        return self.body is not None or self.error is not None

    def send(self, body: m.Message, frames: Sequence[Buffer] = ()) -> None:
        assert not self.done, "the request already has a response"
        # Encode and decode the body to catch responses that cannot be serialized.
        self.body = msgspec.msgpack.decode(msgspec.msgpack.encode(body), type=type(body))
        self.frames = [bytes(frame) for frame in frames]

    def send_interim(self, body: m.Message, frames: Sequence[Buffer]) -> bool:
        assert not self.done, "the request already has its final response"
        self.interim.append(FakeReply())
        self.interim[-1].send(body, frames)
        return True

    def fail(self, error: BrokerError) -> None:
        assert not self.done, "the request already has a response"
        self.error = error

    def result[R: m.Message](self, kind: type[R]) -> R:
        """Return the response, or raise the error that the request failed with."""
        if self.error is not None:
            raise self.error
        assert isinstance(self.body, kind), f"no {kind.__name__} yet"
        return self.body


class Bench:
    """A broker core on `disk` and its `Runtime`. Each restart creates a new `Bench`."""

    disk_wait_ms = 0
    is_behind = False
    behind_ms = 0
    backlog_since_ms: int | None = None

    def __init__(
        self,
        disk: SimulatedDisk | None = None,
        *,
        start: bool = True,
        life: int = 1,
        directory: Directory | None = None,
        broker_id: int = 7,
        registry: Registry | None = None,
        links: Links | None = None,
        courier: InternalClient | None = None,
        directory_id: str = "",
        **settings: Any,
    ) -> None:
        self.disk = disk or SimulatedDisk()
        self.settings = settings
        self.incarnation = life
        self.wall_ms = NOW_MS
        self.clock_ms = 0
        self.timers = TimerHeap()
        self.calls: deque[Callable[[], object]] = deque()
        self.flushes: deque[Callable[[], None]] = deque()
        self.hold_flushes = False
        self.hold_calls = False
        self.failure: Exception | None = None
        self.start_error: Exception | None = None
        self.started = False
        directory = directory or self.disk.directory()
        directory.create()
        settings |= {"broker_id": broker_id} if "zookeeper" in settings else {}
        config = BrokerConfig(**{"disk_reserve_bytes": 0, "journal_bytes": 0, **settings})
        self.registry = registry or StandaloneRegistry.open(
            directory, BrokerInfo(broker_id, "127.0.0.1:5555")
        )
        self.marks = DurableMarks.open(directory)
        self.context = Context(
            config=config,
            runtime=self,
            registry=self.registry,
            directory=directory,
            marks=self.marks,
            cluster_id="cluster",
            broker_id=BrokerId(broker_id),
            directory_id=directory_id or f"directory-uuid-{broker_id}",
            listen="127.0.0.1:5555",
            advertise="127.0.0.1:5555",
            started_ms=NOW_MS,
            rng=random.Random(life * 1000 + broker_id),
            boot_id=f"boot-{broker_id}-{life}",
            disk_wait_ms=lambda: self.disk_wait_ms,
            behind_ms=lambda: self.behind_ms,
            links=links or NoPeers(),
            internal_client=courier or NullInternalClient(self),
        )
        self.core = BrokerCore(self.context)
        if getattr(courier, "carries_watches", False):
            self.core._groups._ends.local_leaders.clear()
        self.handlers = self.core.handlers()
        if start:
            self.start()

    def start(self) -> None:
        self.begin()
        self.settle()

    def begin(self) -> None:
        """Begin starting the core without running the work that this queues."""

        def started(error: Exception | None) -> None:
            self.started, self.start_error = True, error

        self.core.start(started)

    # -- Runtime ---------------------------------------------------------------------------

    def now_ms(self) -> int:
        return self.wall_ms

    def monotonic_ms(self) -> int:
        return self.clock_ms

    def flush[J: FlushJob](
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        def run() -> None:
            error = _run_job(job, sync=sync)
            if error is None and sync:
                self.marks.flush()
            on_done(job, error)

        self.flushes.append(run)

    def write_synced(self, file, data, position, on_done):
        call = (partial(file.write, data, position), lambda _none, error: on_done(error))
        self.flushes.append(partial(run_worker_job, call))

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        self.calls.append(partial(run_worker_job, (fn, on_done)))

    def backlog_age_ms(self) -> int:
        """Return the age of the request backlog that the test simulates, or 0 if there is none."""
        return 0 if self.backlog_since_ms is None else self.monotonic_ms() - self.backlog_since_ms

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> HeapTimer:
        return self.timers.call_at(monotonic_ms, callback)

    def post(self, callback: Callable[[], None]) -> None:
        self.calls.append(callback)

    def fatal(self, error: Exception) -> None:
        self.failure = self.failure or error

    # -- running work and advancing time ---------------------------------------------------

    def settle(self) -> None:
        """Run ready work, including any work that it queues, until none is left."""
        while self.has_ready_work:
            self.step()

    @property
    def has_ready_work(self) -> bool:
        """Whether a timer is due or an unpaused queue has work."""
        calls = bool(self.calls) and not self.hold_calls
        return calls or self._is_due or (bool(self.flushes) and not self.hold_flushes)

    @property
    def _is_due(self) -> bool:
        due_ms = self.timers.next_deadline_ms()
        return due_ms is not None and due_ms <= self.clock_ms

    def step(self) -> None:
        """Run the next call, or else the due timers, or else the next flush job."""
        if self.calls and not self.hold_calls:
            self.calls.popleft()()
        elif self._is_due:
            self.timers.run_due(self.clock_ms)
        else:
            self.flushes.popleft()()

    def flush_one(self) -> None:
        """Run the oldest flush job, even if flushes are paused."""
        self.flushes.popleft()()

    def advance(self, by_ms: int) -> None:
        """Advance both clocks, stopping at each timer to run it and the work that it queues."""
        end_ms = self.clock_ms + by_ms
        while (due_ms := self.timers.next_deadline_ms()) is not None and due_ms <= end_ms:
            self._move_to(max(due_ms, self.clock_ms))
            self.timers.run_due(self.clock_ms)
            self.settle()
        self._move_to(end_ms)

    def _move_to(self, clock_ms: int) -> None:
        if self.is_behind:
            self.behind_ms += clock_ms - self.clock_ms
        self.wall_ms += clock_ms - self.clock_ms
        self.clock_ms = clock_ms

    def send(
        self,
        key: m.ApiKey,
        body: m.Message,
        frames: Sequence[Buffer] = (),
        reply: FakeReply | None = None,
    ) -> FakeReply:
        """Pass a request to its handler, as the dispatcher does, without running queued work."""
        reply = reply or FakeReply()
        try:
            self.handlers[key](body, [memoryview(f) for f in frames], reply, self.wall_ms)
        except Exception as error:
            if not is_known(error):
                raise
            reply.fail(broker_error(error))
        return reply

    def request[R: m.Message](
        self, key: m.ApiKey, body: m.Message, kind: type[R], frames: Sequence[Buffer] = ()
    ) -> R:
        """Send a request, run all ready work and return the response."""
        reply = self.send(key, body, frames)
        self.settle()
        return reply.result(kind)

    def stop(self) -> None:
        """Stop the core gracefully and flush the durable marks."""
        stopped: list[bool] = []
        self.core.stop(lambda: stopped.append(True))
        self.settle()
        assert stopped == [True]
        self.marks.flush()

    def restarted(self) -> Bench:
        """Stop the broker gracefully and return the restarted broker."""
        self.stop()
        return self.restart_on(self.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL))

    def crashed(self, mode: CrashMode = CrashMode.LOSE_ALL, seed: int = 0) -> Bench:
        """Crash the broker now and return the restarted broker."""
        return self.restart_on(self.disk.crash(random.Random(seed), mode))

    def restart_on(self, disk: SimulatedDisk) -> Bench:
        """Start a new broker with the same settings on `disk`."""
        return Bench(disk, life=self.incarnation + 1, **self.settings)

    # -- requests --------------------------------------------------------------------------

    def create(
        self,
        name: str = "t",
        partitions: int = 1,
        *,
        request_id: bytes = b"",
        replication_factor: int = -1,
        **config: str,
    ) -> bytes:
        """Create a topic and return its UUID. Write `_` for `.` in topic setting names."""
        settings = {key.replace("_", "."): value for key, value in config.items()}
        body = m.CreateTopicRequest(
            name, partitions, replication_factor, settings, request_id, 10_000
        )
        return self.request(m.ApiKey.CREATE_TOPIC, body, m.CreateTopicResponse).topic_uuid

    def delete(self, name: str = "t", topic_uuid: bytes = b"") -> None:
        self.request(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest(name, topic_uuid, 10_000), m.Done)

    def alter(self, name: str = "t", **config: str | None) -> None:
        changes = {key.replace("_", "."): value for key, value in config.items()}
        self.request(m.ApiKey.ALTER_TOPIC, m.AlterTopicRequest(name, changes, 10_000), m.Done)

    def describe(self, name: str = "t") -> m.DescribeTopicResponse:
        body = m.DescribeTopicRequest(name)
        return self.request(m.ApiKey.DESCRIBE_TOPIC, body, m.DescribeTopicResponse)

    def send_produce(
        self,
        *batches: bytes,
        topic: str = "t",
        uuid: bytes = b"",
        acks: int = -1,
        partition: int = 0,
        timeout_ms: int = 10_000,
    ) -> FakeReply:
        targets = [m.ProducePartition(topic, uuid, partition)] * len(batches)
        body = m.ProduceRequest(acks, timeout_ms, targets)
        reply = self.send(m.ApiKey.PRODUCE, body, batches)
        self.timers.run_due(self.clock_ms)  # as at the end of an event-loop iteration
        return reply

    def produce(self, *batches: bytes, **named: Any) -> list[int]:
        """Produce batches to one partition. Return their base offsets or raise the first error."""
        reply = self.send_produce(*batches, **named)
        self.settle()
        return [ok(r).base_offset for r in reply.result(m.ProduceResponse).results]

    def send_fetch(
        self,
        offset: int = 0,
        *,
        topic: str = "t",
        uuid: bytes = b"",
        partition: int = 0,
        max_wait_ms: int = 0,
        min_bytes: int = 1,
        max_bytes: int = 1 << 20,
        epoch: int = -1,
    ) -> FakeReply:
        target = m.FetchPartition(topic, uuid, partition, offset, max_bytes, epoch)
        body = m.FetchRequest(max_wait_ms, min_bytes, max_bytes, [target])
        return self.send(m.ApiKey.FETCH, body)

    def fetch(self, offset: int = 0, **named: Any) -> list[int]:
        """Fetch one partition and return the batches' base offsets, or raise the fetch error."""
        reply = self.send_fetch(offset, **named)
        self.settle()
        return fetched(reply)

    def offset_at(self, timestamp_ms: int, *, topic: str = "t", partition: int = 0) -> int:
        target = m.ListOffsetsPartition(topic, b"", partition, timestamp_ms)
        body = m.ListOffsetsRequest([target])
        return ok(
            self.request(m.ApiKey.LIST_OFFSETS, body, m.ListOffsetsResponse).results[0]
        ).offset

    def delete_records(self, before_offset: int, *, topic: str = "t") -> int:
        body = m.DeleteRecordsRequest(topic, b"", 0, before_offset, 10_000)
        return self.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse).log_start

    def partition(self, topic: str = "t", number: int = 0) -> Partition:
        return self.core.partitions.find(topic, b"", number)


X = TypeVar("X", m.ProduceResult, m.FetchResult, m.ListOffsetsResult)


def ok[X: (m.ProduceResult, m.FetchResult, m.ListOffsetsResult)](result: X) -> X:
    """Return a partition result, or raise the error that it contains."""
    if result.error is not None:
        raise error_from(result.error)
    return result


def fetched(reply: FakeReply) -> list[int]:
    """Return the base offsets of the batches in a single-partition fetch response."""
    result = ok(reply.result(m.FetchResponse).results[0])
    if result.frame < 0:
        return []
    return [header.base_offset for _, header in iter_batches(reply.frames[result.frame])]


def batch(*values: bytes, at_ms: int = NOW_MS, **named: Any) -> bytes:
    """Encode the values as a record batch, as a producer would."""
    return encode_batch(values or (b"v",), timestamps=at_ms, **named)


def sized(size_bytes: int, **named: Any) -> bytes:
    """Encode a batch of one record whose value is `size_bytes` long."""
    return batch(bytes(size_bytes), **named)


def _run_job(job: FlushJob, *, sync: bool) -> Exception | None:
    try:
        job.write()
        if sync:
            for file in job.files_to_sync():
                file.sync()
            job.mark()
    except Exception as error:  # noqa: BLE001  passed to the job's callback
        return error
    return None


def settings_of(bench: Bench) -> Mapping[str, str]:
    """Return the effective settings of topic `t`."""
    return bench.describe().config
