"""Simulates ZooKeeper sessions, delayed notifications and disconnections.

The metadata itself is kept by `model_registry`. A broker's view may lag, but it is always a state
that really existed, and it never goes backwards while the broker runs. The session of a dead broker
expires by itself. A live broker that loses its session registers again.
"""

import random
from dataclasses import dataclass
from functools import partial

from ringlog.registry.model import BrokerInfo
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry, SharedRegistry
from ringlog.tools.simulator.cluster.process import Process

SESSION_US = 6_000_000


@dataclass(slots=True)
class _Member:
    process: Process
    info: BrokerInfo
    registry: ModelRegistry
    generation: int


class RegistryService:
    """The simulated ZooKeeper service of one cluster.

    Attributes:
        shared: The authoritative metadata.
        lag_us: The maximum delay before a broker sees a change.
    """

    def __init__(self, events: EventLoop, rng: random.Random) -> None:
        self._events = events
        self._rng = rng
        self._members: dict[int, _Member] = {}
        self.shared = SharedRegistry()
        self.stale: set[int] = set()
        """The brokers that get no notifications, although they seem connected."""
        self.shared.on_change = self._changed
        self.lag_us = 20_000

    def join(self, process: Process, info: BrokerInfo) -> ModelRegistry:
        """Return a registry client for a starting broker, and register the broker shortly."""
        registry = ModelRegistry(self.shared, info.broker_id)
        registry.is_lazy = True
        self._members[info.broker_id] = _Member(process, info, registry, process.generation)
        self._register_later(info.broker_id, self._rng.randrange(1_000, 30_000))
        return registry

    def leave(self, process: Process, *, at_once: bool) -> None:
        """End an exited broker's session, immediately if `at_once` or else after a timeout."""
        for number, member in list(self._members.items()):
            if member.process is process:
                member.registry.close()
                del self._members[number]
                wait_us = 1_000 if at_once else self._rng.randrange(SESSION_US // 3, SESSION_US)
                self._events.after(wait_us, self._expire, member.info)

    def lose_session(self, number: int) -> None:
        """Expire the session of a running broker, which registers again after a delay."""
        self.shared.expire(number)
        self._register_later(number, self._rng.randrange(50_000, 3_000_000))

    def set_disconnected(self, number: int, *, is_disconnected: bool) -> None:
        """Disconnect a broker from the registry, or reconnect it."""
        member = self._members.get(number)
        if member is not None and member.registry.is_disconnected != is_disconnected:
            member.registry.is_disconnected = is_disconnected
            member.process.deliver(Kind.LINK, _catch_up, member.registry)
            if not is_disconnected:
                # The current registration may belong to the previous process and still expire.
                self._register_later(number, 1_000)

    def heal(self) -> None:
        """Reconnect all brokers and restore the normal notification delay."""
        self.lag_us = 20_000
        for number in list(self._members):
            self.set_disconnected(number, is_disconnected=False)

    def _register_later(self, number: int, wait_us: int) -> None:
        self._events.after(wait_us, self._register, number)

    def _register(self, number: int) -> None:
        member = self._members.get(number)
        if member is None or member.registry.is_disconnected:
            return
        if self.shared.brokers.get(number) != member.info:
            self.shared.register(member.info)

    def _expire(self, info: BrokerInfo) -> None:
        if self.shared.brokers.get(info.broker_id) == info:
            self.shared.expire(info.broker_id)

    def _changed(self) -> None:
        for member in self._members.values():
            delay_us = self._rng.randrange(200, self.lag_us)
            self._events.after(delay_us, partial(self._notify, member), None)

    def _notify(self, member: _Member, _: object) -> None:
        if member.info.broker_id in self.stale:
            return
        if not member.registry.is_disconnected and member.process.generation == member.generation:
            member.process.deliver(Kind.LINK, _catch_up, member.registry)


def _catch_up(registry: ModelRegistry) -> None:
    registry.catch_up()
