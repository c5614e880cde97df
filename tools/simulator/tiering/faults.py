"""The faults of a tiered simulation.

A round takes only a small share of the time, so a fault at a random time would mostly miss it.
Several kinds are therefore only *armed* at that time, and strike at one of the next steps.
"""

import operator
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.tiering.options import DAY_MS
from ringlog.tools.simulator.tiering.store import Bucket

if TYPE_CHECKING:
    from ringlog.tools.simulator.tiering.world import TieredWorld

_ARMED = {
    "step-kill": 16,
    "depose": 16,
    "unmount": 16,
    "failed-write": 12,
    "lost-reply": 12,
    "late-write": 12,
    "lost-pack": 2,
}
"""For each kind, the number of chances within which it strikes."""

STEP_US = 3_000
MOUNTED_US = 5_000_000
"""The least time between two unmounts. No check can be right if they alternate with requests."""


class TieringFaults:
    """Provides the `kinds` for a `FaultInjector`, and decides what happens at each step."""

    def __init__(self, world: TieredWorld) -> None:
        self.kinds: dict[str, Callable[[random.Random], None]] = {
            **{kind: partial(self._arm, kind) for kind in _ARMED},
            "store-down": partial(self._outage, "store-down"),
            "store-hang": partial(self._outage, "store-hang"),
            "missing-object": partial(self._damage, is_missing=True),
            "corrupt-object": partial(self._damage, is_missing=False),
            "stale-view": lambda rng: self._freeze_view(rng.choice(self._brokers), rng),
            "clock-jump": self._clock_jump,
        }
        self.damaged: set[str] = set()
        """The keys of all objects that have ever been missing or corrupt."""
        self._world = world
        self._brokers = list(world.brokers.values())
        self._rng = world.stream("steps")
        self._armed: dict[str, int] = {}
        self._ends_us: dict[tuple[str, BrokerProcess], int] = {}
        self._mount_points = {broker: Bucket() for broker in self._brokers}
        self._next_unmount_us = 0

    def strikes(self, kind: str) -> bool:
        """Count one chance for a kind of fault, and return True if it happens now."""
        if kind not in self._armed or self._world.faults_ended:
            return False
        self._armed[kind] -= 1
        if self._armed[kind]:
            return False
        del self._armed[kind]
        self._world.checker.counts[f"{kind} hits"] += 1
        self._world.events.record_output(kind.encode(), f"fault strikes: {kind}")
        return True

    def before_step(self, broker: BrokerProcess, *, writes: bool) -> int:
        """Inject the faults that are due, and return the microseconds until the request arrives."""
        rng, events = self._rng, self._world.events
        shared = self._world.registry_service.shared
        delay_us = 1 + int(rng.expovariate(1.0) * STEP_US)
        if shared.controller_id != broker.number or not (writes or rng.random() < 0.2):
            return delay_us
        if self.strikes("step-kill"):
            events.after(0, broker.crash, CrashMode.KILL)
        if events.now_us >= self._next_unmount_us and self.strikes("unmount"):
            end_us = events.now_us + int(10 ** rng.uniform(3.5, 6.3))
            self._next_unmount_us = end_us + MOUNTED_US
            for one in rng.choice(([broker], self._brokers)):
                self._ends_us["unmount", one] = end_us
        others = sorted(shared.brokers.keys() - {broker.number})
        if others and self.strikes("depose"):
            self._freeze_view(broker, rng)
            shared.elect(rng.choice(others))
            shared.on_change()
            delay_us += int(10 ** rng.uniform(3, 6.5))
        return delay_us

    def left_us(self, kind: str, broker: BrokerProcess) -> int:
        """Return how much longer a fault lasts for a broker, or 0."""
        return max(0, self._ends_us.get((kind, broker), 0) - self._world.events.now_us)

    def bucket_of(self, broker: BrokerProcess) -> Bucket:
        """Return the store or, while that is unmounted, the local directory in its place."""
        return self._mount_points[broker] if self.left_us("unmount", broker) else self._world.bucket

    def is_active(self) -> bool:
        """Return True while a fault lasts."""
        world = self._world
        return (
            any(self.left_us(*key) for key in self._ends_us)
            or any(broker.clock.wall_skew_ms for broker in self._brokers)
            or bool(world.bucket.damage or world.registry_service.stale)
        )

    def _arm(self, kind: str, rng: random.Random) -> None:
        self._armed.setdefault(kind, rng.randint(1, _ARMED[kind]))
        if kind == "lost-reply":  # the registry has few writes, so they are counted apart
            self._armed.setdefault("unknown-change", rng.randint(1, 3))

    def _outage(self, kind: str, rng: random.Random) -> None:
        end_us = self._world.events.now_us + _duration_us(rng)
        for broker in rng.choice(([rng.choice(self._brokers)], self._brokers)):
            self._ends_us[kind, broker] = end_us

    def _damage(self, rng: random.Random, *, is_missing: bool) -> None:
        bucket = self._world.bucket
        if keys := bucket.listing("cluster/history/"):
            key = rng.choice(keys)
            data = bytearray(bucket.objects[key])
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            bucket.damage[key] = None if is_missing else bytes(data)
            self.damaged.add(key)
            self._undo_later(rng, lambda: bucket.damage.pop(key, None))

    def _freeze_view(self, broker: BrokerProcess, rng: random.Random) -> None:
        service = self._world.registry_service

        def thaw() -> None:
            service.stale.discard(broker.number)
            service.shared.on_change()

        service.stale.add(broker.number)
        self._undo_later(rng, thaw)

    def _clock_jump(self, rng: random.Random) -> None:
        clock = rng.choice(self._brokers).clock

        def correct() -> None:
            clock.wall_skew_ms = 0

        clock.wall_skew_ms = rng.choice((-400, 40, 400)) * DAY_MS
        self._undo_later(rng, correct)

    def _undo_later(self, rng: random.Random, undo: Callable[[], object]) -> None:
        self._world.events.after(_duration_us(rng), operator.call, undo)


def _duration_us(rng: random.Random) -> int:
    return rng.randrange(10_000, rng.choice((500_000, 3_000_000, 6_000_000)))
