"""An asyncio event loop on a broker core's virtual clock, with in-memory connections to it.

The asyncio client is real except for its sockets, and runs only when something wakes it. A missing
wake-up therefore shows as a stall, and needless wake-ups show as a busy loop in which no time
passes.
"""

import asyncio
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.network.connections.traffic import TransferState
from ringlog.client.network.connections.zmq_transport import Transport
from ringlog.client.protocol import framing as wire
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.groups.full_scan import ScannedCore
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import Bench, FakeReply
from tests.unit.broker.groups.group_broker import CallbackReply, LoopbackClient

MAX_BUSY_ITERATIONS = 5_000


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop that runs the broker and advances its clock instead of sleeping."""

    def __init__(self, bench: Bench, rng: random.Random) -> None:
        super().__init__()
        self.bench, self.rng = bench, rng
        self.delays_ms = rng.choice(((1,), (1, 2, 10), (1, 20, 80)))
        self.connections: list[MemoryConnection] = []
        self.connection_ids = itertools.count()
        """The id decides when a held fetch gets its pulses, so earlier runs must not affect it."""
        self._selector = self
        self._clock_resolution = 1e-6
        self._rounds = 0

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Make consumers created from now on use this loop's clock, connections and random seed."""

        def seeded() -> random.Random:
            rng = random.Random(self.rng.random())
            patch.setattr(rng, "seed", lambda: None)
            return rng

        clock = SimpleNamespace(
            monotonic_ns=lambda: self.bench.clock_ms * 10**6,
            time_ns=lambda: self.bench.wall_ms * 10**6,
        )
        patch.setattr("ringlog.client.network.engine.time", clock)
        # Earlier releases, with which the failure policy is compared, have only `time`.
        name = "ringlog.client.network.engine.monotonic_ns"
        patch.setattr(name, clock.monotonic_ns, raising=False)
        patch.setattr("ringlog.client.consumer.wiring.new_rng", seeded)
        patch.setattr("ringlog.client.consumer.wiring.GroupCore", ScannedCore)
        patch.setattr("ringlog.client.aio.consumer.AsyncClient", partial(MemoryClient, self))

    def time(self) -> float:
        return self.bench.clock_ms / 1000

    def select(self, timeout: float) -> None:
        """Replace the selector's wait: run the broker's pending work, or advance the clock."""
        bench = self.bench
        self._rounds = 0 if timeout else self._rounds + 1
        assert self._rounds < MAX_BUSY_ITERATIONS, "the event loop is spinning"
        if bench.has_ready_work:
            bench.settle()
        elif timeout:
            until_ms = bench.clock_ms + max(1, math.floor(timeout * 1000 + 0.5))
            due_ms = bench.timers.next_deadline_ms()
            bench.advance(min(until_ms, due_ms or until_ms) - bench.clock_ms)

    def crash_broker(self) -> None:
        """Crash the broker, losing unflushed data, and restart it immediately."""
        for connection in list(self.connections):
            connection.cut()
        old, courier = self.bench, LoopbackClient()
        disk = old.disk.crash(self.rng, CrashMode.LOSE_ALL)
        self.bench = courier.bench = Bench(
            disk, start=False, life=old.incarnation + 1, courier=courier
        )
        self.bench.clock_ms, self.bench.wall_ms = old.clock_ms, old.wall_ms
        self.bench.start()

    def _process_events(self, _events: None) -> None:
        """Do nothing, because there are no sockets."""

    def _write_to_self(self) -> None:
        """Do nothing, because no other thread needs to wake the loop."""


class MemoryConnection:
    """An in-memory replacement for a ZeroMQ connection. Messages are delayed but stay in order."""

    def __init__(self, loop: VirtualLoop, wake: Callable[[], None]) -> None:
        self._loop, self._wake = loop, wake
        self._up: deque[Sequence[Buffer]] = deque()
        self._down: deque[list[Buffer]] = deque()
        self._sender = b"%d" % next(loop.connection_ids)
        self._arrived = self.outstanding = 0
        self._is_cut = False
        loop.connections.append(self)

    def send(self, frames: Sequence[Buffer]) -> None:
        self.outstanding += 1
        self._up.append(frames)
        self._later(self._reach_broker)

    def has_message(self) -> bool:
        return self._arrived > 0

    def receive(self) -> list[Buffer]:
        self._arrived -= 1
        self.outstanding -= 1
        return self._down.popleft()

    def disconnect_reasons(self) -> Iterator[str]:
        return iter(["it was cut"] if self._is_cut else [])

    def transit(self, _now_ms: int) -> TransferState:
        return TransferState()

    def close(self, _linger_ms: int) -> None:
        self._loop.connections.remove(self)

    def cut(self) -> None:
        """Break the connection and lose the messages in transit."""
        self._is_cut = True
        self._wake()

    def _later(self, arrive: Callable[[], None]) -> None:
        delay_ms = self._loop.rng.choice(self._loop.delays_ms)
        self._loop.call_later(delay_ms / 1000, lambda: None if self._is_cut else arrive())

    def _reach_broker(self) -> None:
        first, *frames = self._up.popleft()
        header = wire.decode_request(bytes(first))
        key = m.ApiKey(header.api_key)
        body = msgspec.msgpack.decode(header.body, type=m.APIS[key].request)
        reply = CallbackReply(partial(self._answer, header.correlation_id), takes_interim=True)
        reply.sender = self._sender
        if key is m.ApiKey.VERSIONS:
            apis = [
                m.ApiVersions(at, api.min_version, api.max_version) for at, api in m.APIS.items()
            ]
            reply.send(
                m.VersionsResponse("cluster", 7, "", apis, 1 << 24, 1024, self._loop.bench.wall_ms)
            )
        else:
            self._loop.bench.send(key, body, frames, reply)

    def _answer(self, correlation_id: int, reply: FakeReply) -> None:
        error = None if reply.error is None else reply.error.info()
        header = wire.encode_response(correlation_id, error, reply.body)
        self._down.append([wire.add_checksum(header, reply.frames), *reply.frames])
        self._later(self._reach_client)

    def _reach_client(self) -> None:
        self._arrived += 1
        self._wake()


class MemoryClient(AsyncClient):
    """An asyncio client that uses in-memory connections."""

    def __init__(self, loop: VirtualLoop, config: ClientConfig) -> None:
        super().__init__(config, random.Random(loop.rng.random()))
        self._world = loop
        self._back_ms = 0

    def cut_off(self, time_ms: int) -> None:
        """Break all connections, and fail new ones for `time_ms`."""
        self._back_ms = self._world.bench.clock_ms + time_ms
        for connection in self._transports.values():
            cast("MemoryConnection", connection).cut()

    def _start_probe(self, address: str, token: object, _unverified: Sequence[str]) -> None:
        def on_probed(now_ms: int) -> None:
            if self._probes.pop(address, None) is not token:
                return
            if now_ms < self._back_ms:
                self.network.on_closed(address, "no route", now_ms)
            else:
                self._transports[address] = cast(
                    "Transport", MemoryConnection(self._world, self._schedule_iteration)
                )
                self.network.on_opened(address)

        self.post(on_probed)

    def _unwatch(self, wire: Transport) -> None:
        """Do nothing, because in-memory connections wake the client directly."""
