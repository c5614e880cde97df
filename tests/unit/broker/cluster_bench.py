"""Whole broker cores joined by a simulated mesh and one shared registry: no thread, no socket.

`ClusterBench` runs what waits at any broker, in order or in an order drawn from `rng`, until
nothing is left. Brokers can be killed, restarted on their disk, cut off the registry or one
another.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from ringlog.broker.runtime.links import PeerEvents
from ringlog.registry.model import BrokerInfo, TopicInfo
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry, SharedRegistry
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.unit.broker.core_bench import Bench


class Links:
    """`Links` of one broker in a `ClusterBench`: control and bulk live and die together."""

    def __init__(self, cluster: "ClusterBench", broker_id: int, life: int) -> None:
        self._cluster = cluster
        self._broker_id = broker_id
        self._connection = f"{broker_id}/{life}".encode()
        self.dialled: set[int] = set()

    def attach(self, events: PeerEvents) -> None:
        self._events = events

    def dial(self, broker_id: int, endpoint: str) -> None:
        del endpoint
        self.dialled.add(broker_id)
        self.look(broker_id)

    def hang_up(self, broker_id: int) -> None:
        self.dialled.discard(broker_id)

    def look(self, broker_id: int) -> None:
        """A dialled broker may have come up."""
        if self._cluster.is_joined(self._broker_id, broker_id):
            self._cluster.post(self._broker_id, partial(self._events.on_up, broker_id))
            self._cluster.post(self._broker_id, partial(self._events.on_bulk_up, broker_id))

    def break_off(self, broker_id: int, reason: str) -> None:
        """Both links to a broker have ended."""
        self._cluster.post(self._broker_id, partial(self._events.on_down, broker_id, reason))
        self._cluster.post(self._broker_id, partial(self._events.on_bulk_down, broker_id))

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        return self._carry(broker_id, self._connection, frames)

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        return self._carry(broker_id, self._connection + b" bulk", frames)

    def _carry(self, broker_id: int, connection: bytes, frames: Sequence[Buffer]) -> bool:
        if broker_id not in self.dialled or not self._cluster.is_joined(self._broker_id, broker_id):
            return False
        mesh = self._cluster.brokers[broker_id].core.cluster.mesh
        self._cluster.post(broker_id, partial(mesh.on_message, connection, list(frames)))
        return True


class ClusterBench:
    """Brokers 1 to `count`."""

    def __init__(
        self,
        count: int,
        *,
        rng: random.Random | None = None,
        racks: Mapping[int, str] | None = None,
        **settings: Any,
    ) -> None:
        self.racks = racks or {}
        self.shared = SharedRegistry()
        self.brokers: dict[int, Bench] = {}
        self.links: dict[int, Links] = {}
        self.registries: dict[int, ModelRegistry] = {}
        self.cut: set[frozenset[int]] = set()
        self._rng = rng
        self._settings = settings
        self._lives: dict[int, int] = {}
        self._wiped: dict[int, int] = {}
        self._disks = {number: SimulatedDisk() for number in range(1, count + 1)}
        for number in self._disks:
            self.start(number)
        self.advance(1000)  # until everybody has heard everybody

    # -- brokers ---------------------------------------------------------------------------

    def start(self, number: int) -> None:
        """Start a broker on its disk and register it; `settle` runs its start."""
        life = self._lives[number] = self._lives.get(number, 0) + 1
        me = BrokerInfo(
            number,
            f"b{number}:5555",
            rack=self.racks.get(number, ""),
            peer_endpoint=f"b{number}:5556",
            boot_id=f"boot-{number}-{life}",
            directory_id=self.directory_id(number),
        )
        self.shared.register(me)
        registry = self.registries[number] = ModelRegistry(self.shared, number)
        self.links[number] = Links(self, number, life)
        self.brokers[number] = Bench(
            self._disks[number],
            start=False,
            life=life,
            broker_id=number,
            registry=registry,
            links=self.links[number],
            directory_id=self.directory_id(number),
            **self._settings,
        )
        self.brokers[number].begin()
        self._tell_registry()
        for links in self.links.values():
            if number in links.dialled:
                links.look(number)

    def directory_id(self, number: int) -> str:
        """UUID of a broker's data directory; a new one after its disk was wiped."""
        wiped = self._wiped.get(number, 0)
        return f"directory-uuid-{number}" + (f"-{wiped}" if wiped else "")

    def wipe(self, number: int) -> None:
        """A broker that is down gets an empty disk."""
        self._disks[number] = SimulatedDisk()
        self._wiped[number] = self._wiped.get(number, 0) + 1

    def kill(self, number: int, *, expired: bool = True) -> None:
        """Kill a broker: its links break at once, its session ends now or by `expire`."""
        bench = self.brokers.pop(number)
        self._disks[number] = bench.disk.crash(random.Random(number), CrashMode.KILL)
        self.registries.pop(number).close()
        self.links.pop(number)
        for links in self.links.values():
            if number in links.dialled:
                links.break_off(number, "killed")
        if expired:
            self.expire(number)

    def expire(self, number: int) -> None:
        """Its session ends."""
        self.shared.expire(number)
        self._tell_registry()

    def elect(self, number: int) -> None:
        """Make another broker the controller."""
        self.shared.elect(number)
        self._tell_registry()

    def part(self, one: int, other: int) -> None:
        """Cut the link between two brokers, both ways."""
        self.cut.add(frozenset((one, other)))
        for here, there in ((one, other), (other, one)):
            self.links[here].break_off(there, "cut")

    def join(self, one: int, other: int) -> None:
        """Mend the link."""
        self.cut.discard(frozenset((one, other)))
        self.links[one].look(other)
        self.links[other].look(one)

    def is_joined(self, one: int, other: int) -> bool:
        """Whether messages pass."""
        both = one in self.brokers and other in self.brokers
        return both and frozenset((one, other)) not in self.cut

    def _tell_registry(self) -> None:
        for registry in list(self.shared.clients.values()):
            if not registry.is_lazy:
                registry.catch_up()

    # -- running ---------------------------------------------------------------------------

    def post(self, number: int, call: Callable[[], object]) -> None:
        """Run something on a broker's reactor; lost if it dies before."""
        self.brokers[number].calls.append(call)

    def settle(self) -> None:
        """Run everything that waits, everywhere."""
        while self.step():
            pass

    def step(self) -> bool:
        """Run one thing that waits at some broker; False: nothing does."""
        ready = [bench for bench in self.brokers.values() if bench.waits]
        if not ready:
            return False
        bench = self._rng.choice(ready) if self._rng is not None else ready[0]
        bench.step()
        return True

    def advance(self, by_ms: int) -> None:
        """Let time pass everywhere, in steps of a tenth of a second at most."""
        while by_ms > 0:
            step_ms = min(by_ms, 100)
            for bench in list(self.brokers.values()):
                bench.advance(step_ms)
            self.settle()
            by_ms -= step_ms

    # -- looking ---------------------------------------------------------------------------

    @property
    def controller(self) -> Bench:
        """The broker that administers topics."""
        return self.brokers[self.shared.controller_id]

    def topic(self, name: str = "t") -> TopicInfo:
        """A topic, as the shared registry holds it."""
        return self.shared.state.topics[name]

    def owner(self, name: str = "t", partition: int = 0) -> int:
        """The broker that holds a partition."""
        return self.topic(name).partitions[partition].replicas[0]
