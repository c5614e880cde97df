"""A simulated broker process that runs the production core and request dispatcher.

The process can be started, stopped, paused and crashed. Only its disk and its identity survive a
restart. A crash injected into a disk call ends the process at that call. An exception that the real
reactor would treat as a bug fails the run as violation BP3.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from ringlog.broker.cluster.context import Context
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.core import BrokerCore
from ringlog.broker.handlers.broker import versions_handler
from ringlog.broker.network.dispatch import Dispatcher
from ringlog.broker.network.flow_control import Sessions
from ringlog.broker.network.reactor import BEHIND_MS
from ringlog.broker.runtime.error_codes import is_known
from ringlog.broker.runtime.interface import Reply, StoreAccess
from ringlog.broker.runtime.links import PeerEvents
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.errors import StorageFailed
from ringlog.client.protocol.groups import Acquired, AcquireResponse
from ringlog.client.protocol.messages import ApiKey, Message
from ringlog.registry.features import REGISTERED_VERSION
from ringlog.registry.model import BrokerInfo
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import BrokerId, Buffer
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.internal_client import SimulatedInternalClient
from ringlog.tools.simulator.cluster.links.client_network import ClientNetwork
from ringlog.tools.simulator.cluster.links.network import Frames
from ringlog.tools.simulator.cluster.links.peer_network import PeerNetwork, SimulatedPeerLinks
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.cluster.registry_service import RegistryService
from ringlog.tools.simulator.cluster.virtual_runtime import DiskSpeed, VirtualRuntime
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk
from ringlog.tools.simulator.scheduler import Action

EXIT_DELAY_US = 3_000
"""The time from a fatal error, or from the end of a graceful stop, until the process exits."""

CAPACITY_BYTES = 64 << 20
RESERVE_BYTES = 1 << 20
REGISTRY_COPY_BYTES = 4_096
SWEEP_US = 5_000


class BrokerObserver(Protocol):
    """Receives broker events in order to check invariants and restart dead brokers."""

    def on_opened(self, broker: BrokerProcess) -> None:
        """Handle the completed start-up of a broker."""

    def on_event(self, broker: BrokerProcess) -> None:
        """Check the broker after it has processed an event."""

    def on_exit(self, broker: BrokerProcess, mode: CrashMode) -> None:
        """Handle the exit of a broker process."""

    def on_bug(self, broker: BrokerProcess, error: BaseException) -> None:
        """Report an unexpected exception in the broker."""

    def on_client_bug(self, client: ClientProcess, error: Exception) -> None:
        """Report an unexpected exception in the broker's internal client."""

    def on_unsent_leases(self, member_id: str, leases: list[Acquired]) -> None:
        """Note leases whose response could not be sent."""


class _AcquireReply(ObservedReply):
    """Reports the leases that the coordinator may take back without a word from their member."""

    def __init__(self, reply: Reply, member_id: str, observer: BrokerObserver) -> None:
        super().__init__(reply)
        self._member_id = member_id
        self._observer = observer

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        super().send(body, frames)
        if isinstance(body, AcquireResponse) and not self.is_connected:
            self._observer.on_unsent_leases(self._member_id, body.ranges)


class BrokerProcess(Process):
    """One broker of the simulated cluster, across all of its restarts.

    Attributes:
        disk: The broker's disk. While the broker is down, this is the image that the crash left.
        core: The running broker core, or None while the broker is down.
        is_serving: Whether the broker accepts client requests.
        frame_us: The CPU time for each frame of a client's request. Requests queue for it.
    """

    def __init__(
        self,
        number: int,
        clock: Clock,
        *,
        peers: PeerNetwork,
        clients: ClientNetwork,
        service: RegistryService,
        observer: BrokerObserver,
        rng: random.Random,
        speed: DiskSpeed,
        settings: Mapping[str, Any],
    ) -> None:
        super().__init__(f"b{number}", peers.network.events, clock)
        self.number = number
        self.disk = SimulatedDisk(capacity_bytes=CAPACITY_BYTES)
        self.speed = speed
        self.core: BrokerCore | None = None
        self.context: Context | None = None
        self.open_store: Callable[[], StoreAccess | None] = lambda: None
        self.registry: ModelRegistry | None = None
        self.peer_events: PeerEvents | None = None
        self.is_serving = False
        self.is_stopping = False
        self.failure: Exception | None = None
        self.frame_us = 0
        self._busy_until_us = self._behind_us = 0
        self._peers = peers
        self._clients = clients
        self._registry_service = service
        self._observer = observer
        self._rng = rng
        self._settings = settings
        self._is_running = False
        self._starts = 0
        self._wipes = 0
        self._runtime: VirtualRuntime | None = None
        self._dispatcher: Dispatcher | None = None
        self._sessions: Sessions | None = None
        self._sweep_scheduled = False
        self._internal_client: SimulatedInternalClient | None = None
        self._internal_client_seed = str(clock.monotonic_ms())
        peers.listeners[number] = self
        clients.brokers[f"b{number}:5555"] = self

    # -- identity ----------------------------------------------------------------------------

    @property
    def directory_id(self) -> str:
        """The id of the broker's data directory, which changes when the disk is wiped."""
        return f"d{self.number}" + (f"-{self._wipes}" if self._wipes else "")

    @property
    def is_up(self) -> bool:
        """Whether the broker process is running."""
        return self._is_running

    def wipe(self) -> None:
        """Replace the disk with an empty one. The broker must be down."""
        assert not self.is_up
        self.disk = SimulatedDisk(capacity_bytes=CAPACITY_BYTES)
        self._wipes += 1

    # -- start, stop and crash ---------------------------------------------------------------

    def start(self) -> None:
        """Start the broker process."""
        assert not self.is_up
        self.next_generation()
        self._starts += 1
        self.failure = None
        self.is_stopping = self._sweep_scheduled = False
        self._is_running = True
        self.deliver(Kind.CALL, self._begin)

    def stop(self) -> None:
        """Stop the broker gracefully, as SIGTERM does."""
        if self.core is None or not self.is_serving or self.is_stopping:
            return
        self.is_stopping = True
        self.deliver(Kind.CALL, self._stop)

    def crash(self, mode: CrashMode) -> None:
        """Kill the process or cut the machine's power, depending on `mode`."""
        if not self._is_running:
            return
        self.disk = self.disk.crash(self._rng, mode)
        self._registry_service.leave(self, at_once=self.is_stopping and self.failure is None)
        self._is_running = False
        self.core = self.peer_events = self._dispatcher = self._runtime = None
        self.is_serving = False
        if self._internal_client is not None:
            self._internal_client.close()
            self._internal_client = None
        self.next_generation()
        is_silent = mode is not CrashMode.KILL
        self._peers.on_broker_exit(self.name, is_silent=is_silent)
        self._clients.on_broker_exit(self.name, is_silent=is_silent)
        self._observer.on_exit(self, mode)

    def pause(self) -> None:
        """Pause the broker and its internal client, as SIGSTOP does."""
        super().pause()
        if self._internal_client is not None:
            self._internal_client.pause()

    def resume(self) -> None:
        """Resume the broker and its internal client."""
        super().resume()
        if self._internal_client is not None:
            self._internal_client.resume()

    def run_event(self, kind: Kind, action: Action, argument: object) -> None:
        """Run one event in the broker, then have the observer check the invariants."""
        runtime = self._runtime
        if runtime is not None and action == runtime.run_iteration and not runtime.is_due(argument):
            return
        self.events.record_event(kind, self.name)
        try:
            action(argument)
        except SimulatedCrash:
            self.crash(CrashMode.POWER_CUT)
            return
        except Exception as error:  # noqa: BLE001  any other exception is a bug in the broker
            self._observer.on_bug(self, error)
            return
        if self._runtime is not None:
            if self.core is not None:
                self._observer.on_event(self)
            self._runtime.arm()

    def _begin(self, _: object) -> None:
        directory = self.disk.directory()
        directory.create()
        me = BrokerInfo(
            self.number,
            f"b{self.number}:5555",
            rack=self._settings.get("rack", ""),
            peer_endpoint=f"b{self.number}:5556",
            boot_id=f"boot-{self.number}-{self._starts}",
            directory_id=self.directory_id,
            software_version=REGISTERED_VERSION,
        )
        runtime = self._runtime = VirtualRuntime(self, self.speed, self._fatal)
        self.registry = self._registry_service.join(self, me)
        self.registry.can_save = self._can_save
        marks = DurableMarks.open(directory)
        runtime.attach(marks)
        links = SimulatedPeerLinks(self._peers, self)
        rng = random.Random(f"{self._rng.random()}")  # noqa: S311  must be repeatable
        internal_client = self._internal_client = SimulatedInternalClient(
            self,
            self._clients,
            random.Random(f"courier {me.boot_id} {self._internal_client_seed}"),  # noqa: S311  must be repeatable
            self._observer,
        )
        context = self.context = Context(
            config=self._config(),
            runtime=runtime,
            registry=self.registry,
            directory=directory,
            marks=marks,
            cluster_id="cluster",
            broker_id=BrokerId(self.number),
            directory_id=self.directory_id,
            listen=me.endpoint,
            advertise=me.endpoint,
            started_ms=runtime.now_ms(),
            rng=rng,
            boot_id=me.boot_id,
            links=links,
            disk_wait_ms=self._disk_wait_ms,
            behind_ms=lambda: self._behind_us // 1000,
            internal_client=internal_client,
            store=self.open_store(),
        )
        core = self.core = BrokerCore(context)
        self.peer_events = links.events
        handlers = dict(core.handlers())
        handlers[ApiKey.VERSIONS] = versions_handler(context, {*handlers, ApiKey.VERSIONS})
        acquire = handlers[ApiKey.ACQUIRE]
        handlers[ApiKey.ACQUIRE] = lambda request, frames, reply, now_ms: acquire(
            request, frames, _AcquireReply(reply, request.member_id, self._observer), now_ms
        )
        sessions = self._sessions = Sessions(context.config, self._transmit)
        self._dispatcher = Dispatcher(
            handlers, sessions, now_ms=runtime.now_ms, monotonic_ms=runtime.monotonic_ms
        )
        core.start(self._started)

    def _config(self) -> BrokerConfig:
        return BrokerConfig(
            broker_id=self.number,
            zookeeper="simulated:2181",
            disk_reserve_bytes=RESERVE_BYTES,
            # Replicas that need different numbers of passes must reach the same result.
            compaction_memory_bytes=4096 * self.number**2,
            **self._settings,
        )

    def _disk_wait_ms(self) -> int:
        return self.speed.wait_ms(self.events.now_us)

    def _can_save(self) -> bool:
        return self.disk.free_bytes() >= REGISTRY_COPY_BYTES and not self.speed.is_hung

    def _started(self, error: Exception | None) -> None:
        if error is not None:
            self._fatal(error)
            return
        self.is_serving = self.failure is None
        self._observer.on_opened(self)

    def _stop(self, _: object) -> None:
        assert self.core is not None
        assert self._dispatcher is not None
        self._dispatcher.stopping = True
        self.core.stop(self._stopped)

    def _stopped(self) -> None:
        self.later(EXIT_DELAY_US, Kind.CALL, self._exit)

    def _exit(self, _: object) -> None:
        assert self._runtime is not None
        self._runtime.flush_marks()
        self.crash(CrashMode.KILL)

    def _fatal(self, error: Exception) -> None:
        """Shut the broker down after a fatal error, as `broker.server` does."""
        if not is_known(error):
            self._observer.on_bug(self, error)
        if self.failure is not None:
            return
        self.failure = error
        self.is_stopping = True

        def abandon(_: object) -> None:
            if self.core is not None and self.is_serving:
                self.is_serving = False
                self.core.abandon(StorageFailed(f"the broker stops: {error}"))

        self.later(0, Kind.CALL, abandon)
        self.later(EXIT_DELAY_US, Kind.CALL, lambda _: self.crash(CrashMode.KILL))

    # -- clients -----------------------------------------------------------------------------

    def on_request(self, peer: bytes, frames: Frames) -> None:
        """Pass a client's request to the dispatcher, once the CPU has had time for it."""
        now_us, cost_us = self.events.now_us, self.frame_us * len(frames)
        wait_us = max(0, self._busy_until_us - now_us)
        if not wait_us + cost_us:
            self._dispatch(peer, frames)
            return

        def serve(_: object) -> None:
            if wait_us >= 1000 * BEHIND_MS:
                self._behind_us += cost_us
            self._dispatch(peer, frames)

        self._busy_until_us = now_us + wait_us + max(1, cost_us)  # a tie could change the order
        self.later_at(self._busy_until_us, Kind.CALL, serve)

    def _dispatch(self, peer: bytes, frames: Frames) -> None:
        if self._dispatcher is None or not self.is_serving:
            return
        first = frames[0]
        assert isinstance(first, bytes)
        self._dispatcher.on_message(peer, first, [memoryview(frame) for frame in frames[1:]])
        if self._dispatcher.internal_errors:
            self._observer.on_bug(self, AssertionError("a handler failed: see the broker's log"))
        self._sweep_soon()

    def _transmit(self, peer: bytes, frames: Sequence[Buffer]) -> None:
        self._clients.reply(peer, [bytes(frame) for frame in frames])
        self.events.record_output(bytes(frames[0]), "reply")

    def _sweep_soon(self) -> None:
        if (
            self._sessions is not None
            and self._sessions.has_unsent_replies
            and not self._sweep_scheduled
        ):
            self._sweep_scheduled = True
            self.later(SWEEP_US, Kind.TIMER, self._sweep)

    def _sweep(self, _: object) -> None:
        self._sweep_scheduled = False
        if self._sessions is not None:
            self._sessions.sweep()
            self._sweep_soon()
