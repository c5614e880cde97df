"""How the threads of a broker reach the store, the registry and the cluster.

Each request is a *step*: its thread blocks, other events run, and a fault may strike.
"""

import dataclasses
import errno
import operator
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from ringlog.broker.backup.agent import BackupAgent
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import Response
from ringlog.registry import model
from ringlog.registry.backup_record import BackupRecord
from ringlog.registry.errors import ChangeUnknown
from ringlog.registry.interface import Registry
from ringlog.storage.portable import Place
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.virtual_runtime import run_worker_job
from ringlog.tools.simulator.tiering.store import Bucket
from ringlog.tools.simulator.tiering.threads import SWITCH_US, SimulatedThreads

if TYPE_CHECKING:
    from ringlog.tools.simulator.tiering.world import TieredWorld


class Connections:
    """Those of one broker process. Implements `StoreAccess`, and the backup's `Client`."""

    def __init__(self, world: TieredWorld, broker: BrokerProcess) -> None:
        self.world = world
        self.broker = broker
        self.rng = world.stream(f"threads {broker.name} {broker.generation}")
        self.threads = SimulatedThreads(broker, self.rng)
        self.objects = _Store(self)

    def start_backup(self) -> None:
        """Start the production agent."""
        assert self.broker.context is not None
        registry = cast("Registry", _Registry(self))
        context = dataclasses.replace(self.broker.context, registry=registry)
        BackupAgent(context, cast("Client", self), self.objects, self.threads, Place()).start()

    def step(self, what: str, *, writes: bool = False) -> None:
        """Block until a request arrives."""
        self.threads.check_alive()
        self.threads.sleep(self.world.tiering_faults.before_step(self.broker, writes=writes))
        self.world.events.record_output(what.encode(), f"step of {self.broker.name}: {what}")

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a thread, and `on_done` on the reactor."""

        def post(result: T | None, error: Exception | None) -> None:
            self.broker.later(SWITCH_US, Kind.CALL, lambda _: on_done(result, error))

        self.threads.start("ringlog-history", partial(run_worker_job, (fn, post)))

    def call_all(self, requests: Sequence[RequestSpec], *, timeout_ms: int) -> list[Response]:
        """Send requests to the cluster, and wait for all responses."""
        assert self.broker.context is not None
        responses: dict[int, Response] = {}
        complete = self.threads.event()

        def done(index: int, response: Response) -> None:
            responses[index] = response
            if len(responses) == len(requests):
                complete.set()

        self.step(type(requests[0][1]).__name__)
        for index, (route, body, *_) in enumerate(requests):
            self.broker.context.internal_client.request(
                route, body, timeout_ms=timeout_ms, on_done=partial(done, index)
            )
        complete.wait()
        return [responses[index] for index in range(len(requests))]


class _Store:
    """Implements `ObjectStore`."""

    keeps_versions = False

    def __init__(self, owner: Connections) -> None:
        self._owner = owner
        self._faults = owner.world.tiering_faults

    def create(self, key: str, data: Buffer) -> bool:
        bucket = self._reach(f"create {key}", writes=True)
        if "/packs/" in key and self._faults.strikes("lost-pack"):
            return True
        return self._write(partial(bucket.create, key, bytes(data)))

    def read(self, key: str) -> bytes:
        return self._reach(f"read {key}").read(key)

    def read_range(self, key: str, position: int, size_bytes: int) -> bytes:
        return self.read(key)[position : position + size_bytes]

    def chunks(self, key: str) -> Iterator[bytes]:
        yield self.read(key)

    def under(self, prefix: str, after: str = "") -> Iterator[str]:
        keys = self._reach(f"list {prefix}").listing(f"{prefix}/")
        yield from (key for key in keys if key > after)

    def unordered(self, prefix: str) -> Iterator[str]:
        return self.under(prefix)

    def folders(self) -> list[str]:
        return sorted({key.partition("/")[0] for key in self._reach("list").listing("")})

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self._write(partial(self._reach(f"delete {key}", writes=True).delete, key))

    def _reach(self, what: str, *, writes: bool = False) -> Bucket:
        self._owner.step(what, writes=writes)
        while hang_us := self._faults.left_us("store-hang", self._owner.broker):
            self._owner.threads.sleep(hang_us)
        if self._faults.left_us("store-down", self._owner.broker):
            raise OSError(errno.ECONNREFUSED, "the store is down")
        return self._faults.bucket_of(self._owner.broker)

    def _write[T](self, change: Callable[[], T]) -> T:
        if self._faults.strikes("lost-reply"):
            change()
        elif self._faults.strikes("late-write"):
            delay_us = self._owner.rng.randrange(3_000_000)
            self._owner.world.events.after(delay_us, operator.call, change)
        elif not self._faults.strikes("failed-write"):
            return change()
        raise OSError(errno.ETIMEDOUT, "the request has timed out")


class _Registry:
    """The broker's registry, as the backup's threads use it."""

    def __init__(self, owner: Connections) -> None:
        assert owner.broker.registry is not None
        self._owner = owner
        self._registry = owner.broker.registry
        self._shared = owner.world.registry_service.shared

    def __getattr__(self, name: str) -> object:
        return getattr(self._registry, name)

    def store_backup_record(self, record: BackupRecord) -> None:
        self._owner.step(f"record checkpoint {record.checkpoint}", writes=True)
        self._registry.store_backup_record(record)
        if self._loses_reply():
            raise ChangeUnknown("the response was lost")

    def change_history(self, topic_uuid: bytes, history: int, change: model.HistoryChange) -> None:
        self._owner.step("change the history", writes=True)
        if self._loses_reply():  # the writer's own view stays behind too
            shared = self._shared
            shared.state = model.change_history(shared.state, topic_uuid, history, change)
            shared.on_change()
            self._owner.world.checker.counts["unknown publication"] += 1
            raise ChangeUnknown("the response was lost")
        self._registry.change_history(topic_uuid, history, change)

    def _loses_reply(self) -> bool:
        is_controller = self._shared.controller_id == self._owner.broker.number
        arrives = is_controller and not self._registry.is_disconnected
        return arrives and self._owner.world.tiering_faults.strikes("unknown-change")
