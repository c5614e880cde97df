"""ZooKeeper as simulated brokers see it: late, sometimes away, sometimes forgetful.

Owns sessions, and when each broker sees a change. Must not know topics (`model_registry` keeps
the state), nor what brokers do about it.

Invariants:
    RS1 A broker sees a state that there was, and never an older one than it saw in the same life.
    RS2 A session of a broker that is gone ends by itself; a broker that lives registers again.
"""

import random
from functools import partial

import msgspec

from ringlog.registry.model import BrokerInfo
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry, SharedRegistry
from ringlog.tools.simulator.cluster.process import Process

SESSION_US = 6_000_000


class _Member(msgspec.Struct):
    process: Process
    info: BrokerInfo
    registry: ModelRegistry
    life: int


class RegistryService:
    """One per world.

    Attributes:
        shared: what is true.
        lag_us: longest time until a broker sees a change.
    """

    def __init__(self, events: EventLoop, rng: random.Random) -> None:
        self._events = events
        self._rng = rng
        self._members: dict[int, _Member] = {}
        self.shared = SharedRegistry()
        self.shared.on_change = self._changed
        self.lag_us = 20_000

    def join(self, process: Process, info: BrokerInfo) -> ModelRegistry:
        """A broker starts: it sees the state, and is registered in a moment."""
        registry = ModelRegistry(self.shared, info.broker_id)
        registry.is_lazy = True
        self._members[info.broker_id] = _Member(process, info, registry, process.life)
        self._register_later(info.broker_id, self._rng.randrange(1_000, 30_000))
        return registry

    def leave(self, process: Process, *, at_once: bool) -> None:
        """A broker is gone; `at_once`: it says so, else its session runs out."""
        for number, member in list(self._members.items()):
            if member.process is process:
                member.registry.close()
                del self._members[number]
                wait_us = 1_000 if at_once else self._rng.randrange(SESSION_US // 3, SESSION_US)
                self._events.after(wait_us, self._run_out, member.info)

    def lose_session(self, number: int) -> None:
        """A session ends although its broker lives; it comes back a while later."""
        self.shared.expire(number)
        self._register_later(number, self._rng.randrange(50_000, 3_000_000))

    def set_away(self, number: int, *, is_away: bool) -> None:
        """Cut a broker off the registry, or let it back."""
        member = self._members.get(number)
        if member is not None and member.registry.away != is_away:
            member.registry.away = is_away
            member.process.deliver(Kind.LINK, _catch_up, member.registry)
            if not is_away:
                # What is there may be of its last life, and run out yet.
                self._register_later(number, 1_000)

    def calm_down(self) -> None:
        """Everybody is back and sees changes soon."""
        self.lag_us = 20_000
        for number in list(self._members):
            self.set_away(number, is_away=False)

    def _register_later(self, number: int, wait_us: int) -> None:
        self._events.after(wait_us, self._register, number)

    def _register(self, number: int) -> None:
        member = self._members.get(number)
        if member is None or member.registry.away:
            return
        if self.shared.brokers.get(number) != member.info:
            self.shared.register(member.info)

    def _run_out(self, info: BrokerInfo) -> None:
        if self.shared.brokers.get(info.broker_id) == info:
            self.shared.expire(info.broker_id)

    def _changed(self) -> None:
        for member in self._members.values():
            delay_us = self._rng.randrange(200, self.lag_us)
            self._events.after(delay_us, partial(self._tell, member), None)

    def _tell(self, member: _Member, _: object) -> None:
        if not member.registry.away and member.process.life == member.life:
            member.process.deliver(Kind.LINK, _catch_up, member.registry)


def _catch_up(registry: ModelRegistry) -> None:
    registry.catch_up()
