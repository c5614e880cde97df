"""Test harness that joins several broker cores with in-memory links and a model registry.

`ClusterBench` runs the brokers' queued work in a fixed order, or in a random order if `rng` is
given. Tests can kill a broker, restart it on its old disk, and disconnect it from the registry or
from other brokers. Messages arrive without delay, and no threads or sockets are used.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from ringlog.broker.runtime.links import PeerEvents
from ringlog.registry.features import REGISTERED_VERSION
from ringlog.registry.model import BrokerInfo, TopicInfo
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry, SharedRegistry
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.unit.broker.core_bench import Bench


class Links:
    """One broker's in-memory peer links. Control and bulk links go up and down together."""

    def __init__(self, cluster: ClusterBench, broker_id: int, life: int) -> None:
        self._cluster = cluster
        self._broker_id = broker_id
        self._connection = f"{broker_id}/{life}".encode()
        self.dialled: set[int] = set()

    def attach(self, events: PeerEvents) -> None:
        self._events = events

    def connect(self, broker_id: int, endpoint: str) -> None:
        del endpoint
        self.dialled.add(broker_id)
        self.connect_if_reachable(broker_id)

    def disconnect(self, broker_id: int) -> None:
        self.dialled.discard(broker_id)

    def connect_if_reachable(self, broker_id: int) -> None:
        """Report both links to a broker as up if that broker is reachable."""
        if self._cluster.is_connected(self._broker_id, broker_id):
            self._cluster.post(self._broker_id, partial(self._events.on_up, broker_id))
            self._cluster.post(self._broker_id, partial(self._events.on_bulk_up, broker_id))

    def report_down(self, broker_id: int, reason: str) -> None:
        """Report both links to a broker as down."""
        self._cluster.post(self._broker_id, partial(self._events.on_down, broker_id, reason))
        self._cluster.post(self._broker_id, partial(self._events.on_bulk_down, broker_id))

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        return self._deliver(broker_id, self._connection, frames)

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        return self._deliver(broker_id, self._connection + b" bulk", frames)

    def _deliver(self, broker_id: int, connection: bytes, frames: Sequence[Buffer]) -> bool:
        if broker_id not in self.dialled or not self._cluster.is_connected(
            self._broker_id, broker_id
        ):
            return False
        gossip = self._cluster.brokers[broker_id].core.cluster.gossip
        self._cluster.post(broker_id, partial(gossip.on_message, connection, list(frames)))
        return True


class ClusterBench:
    """A cluster of brokers with ids 1 to `count`."""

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
        self._incarnations: dict[int, int] = {}
        self._wiped: dict[int, int] = {}
        self._disks = {number: SimulatedDisk() for number in range(1, count + 1)}
        for number in self._disks:
            self.start(number)
        self.advance(1000)  # let the brokers exchange their initial gossip

    # -- brokers ---------------------------------------------------------------------------

    def start(self, number: int) -> None:
        """Register a broker and begin its start-up. Call `settle` to complete the start-up."""
        life = self._incarnations[number] = self._incarnations.get(number, 0) + 1
        me = BrokerInfo(
            number,
            f"b{number}:5555",
            rack=self.racks.get(number, ""),
            peer_endpoint=f"b{number}:5556",
            boot_id=f"boot-{number}-{life}",
            directory_id=self.directory_id(number),
            software_version=REGISTERED_VERSION,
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
        self._notify_registry_clients()
        for links in self.links.values():
            if number in links.dialled:
                links.connect_if_reachable(number)

    def directory_id(self, number: int) -> str:
        """Return the id of a broker's data directory, which changes when the disk is wiped."""
        wiped = self._wiped.get(number, 0)
        return f"directory-uuid-{number}" + (f"-{wiped}" if wiped else "")

    def wipe(self, number: int) -> None:
        """Replace the disk of a stopped broker with an empty one."""
        self._disks[number] = SimulatedDisk()
        self._wiped[number] = self._wiped.get(number, 0) + 1

    def kill(self, number: int, *, expired: bool = True) -> None:
        """Kill a broker and break its links. Also expire its registry session if `expired`."""
        self._crash(number, CrashMode.KILL)
        for links in self.links.values():
            if number in links.dialled:
                links.report_down(number, "killed")
        if expired:
            self.expire(number)

    def _crash(self, number: int, mode: CrashMode) -> None:
        self._disks[number] = self.brokers.pop(number).disk.crash(random.Random(number), mode)
        self.registries.pop(number).close()
        self.links.pop(number)

    def expire(self, number: int) -> None:
        """Expire a broker's registry session."""
        self.shared.expire(number)
        self._notify_registry_clients()

    def elect(self, number: int) -> None:
        """Make the given broker the controller."""
        self.shared.elect(number)
        self._notify_registry_clients()

    def cut_link(self, one: int, other: int) -> None:
        """Disconnect two brokers from each other in both directions."""
        self.cut.add(frozenset((one, other)))
        for here, there in ((one, other), (other, one)):
            self.links[here].report_down(there, "cut")

    def restore_link(self, one: int, other: int) -> None:
        """Restore the links between two brokers."""
        self.cut.discard(frozenset((one, other)))
        self.links[one].connect_if_reachable(other)
        self.links[other].connect_if_reachable(one)

    def is_connected(self, one: int, other: int) -> bool:
        """Return True if both brokers are running and the links between them are not cut."""
        both = one in self.brokers and other in self.brokers
        return both and frozenset((one, other)) not in self.cut

    def _notify_registry_clients(self) -> None:
        for registry in list(self.shared.clients.values()):
            if not registry.is_lazy:
                registry.catch_up()

    # -- running ---------------------------------------------------------------------------

    def post(self, number: int, call: Callable[[], object]) -> None:
        """Queue a callback on a broker. The callback is lost if the broker dies first."""
        self.brokers[number].calls.append(call)

    def settle(self) -> None:
        """Run ready work on all brokers until none is left."""
        while self.step():
            pass

    def step(self) -> bool:
        """Run one piece of ready work on one broker. Return False if no broker has any."""
        ready = [bench for bench in self.brokers.values() if bench.has_ready_work]
        if not ready:
            return False
        bench = self._rng.choice(ready) if self._rng is not None else ready[0]
        bench.step()
        return True

    def advance(self, by_ms: int) -> None:
        """Advance the clocks of all brokers in steps of at most 100 ms."""
        while by_ms > 0:
            step_ms = min(by_ms, 100)
            for bench in list(self.brokers.values()):
                bench.advance(step_ms)
            self.settle()
            by_ms -= step_ms

    # -- inspection ------------------------------------------------------------------------

    @property
    def controller(self) -> Bench:
        """The broker that is currently the controller."""
        return self.brokers[self.shared.controller_id]

    def topic(self, name: str = "t") -> TopicInfo:
        """Return a topic's metadata from the shared registry."""
        return self.shared.state.topics[name]

    def owner(self, name: str = "t", partition: int = 0) -> int:
        """Return the id of the first broker in a partition's replica list."""
        return self.topic(name).partitions[partition].replicas[0]
