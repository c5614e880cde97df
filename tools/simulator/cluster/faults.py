"""Injects faults into a simulated cluster.

Each kind of fault has its own random generator, so disabling one kind does not change the times or
targets of the others.

Only one replica of a partition is corrupted at a time. Another becomes eligible once the first has
been re-replicated and may vote again. In runs that also wipe disks, all corruption and all wipes
hit the same broker. A wipe is skipped if it would leave a needed partition no majority.
"""

import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.tools.simulator.cluster.broker_process import (
    CAPACITY_BYTES,
    RESERVE_BYTES,
    BrokerProcess,
)
from ringlog.tools.simulator.cluster.checks.durable_view import durable_state
from ringlog.tools.simulator.cluster.corruption import flip
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

MAX_WIPES = 2
"""The maximum number of disk wipes. The first orphans a voter, and the second a learner."""

POWER_CUTS = (CrashMode.POWER_CUT, CrashMode.POWER_CUT, CrashMode.LOSE_ALL, CrashMode.SURVIVE_ALL)


class FaultInjector:
    """Injects the faults of one run, starting as soon as it is constructed."""

    def __init__(
        self,
        world: ClusterWorld,
        more_kinds: Mapping[str, Callable[[random.Random], None]] | None = None,
    ) -> None:
        self._world = world
        self._ended = False
        self._streams: dict[str, random.Random] = {}
        self._victim = world.stream("victim").choice(list(world.brokers.values()))
        """The only broker whose disk may be wiped, and the first one to be corrupted."""
        self._last_corrupted: dict[str, tuple[BrokerProcess, int]] = {}
        """The last corrupted broker of each partition, with its log incarnation at the time."""
        self._wipes = 0
        self.flipped: set[tuple[str, str]] = set()
        """The corrupted (broker, partition) pairs. The broker may not have noticed yet."""
        self._kinds: dict[str, Callable[[random.Random], None]] = {
            "kill": self._kill,
            "power-cut": self._power_cut,
            "blackout": self._blackout,
            "crash-inside": self._crash_inside,
            "stop": self._stop,
            "pause": self._pause,
            "cut": self._cut,
            "one-way": self._one_way,
            "clog": self._congest,
            "drop": self._drop,
            "slow-disk": self._slow_disk,
            "failed-flush": self._failed_flush,
            "full-disk": self._full_disk,
            "wall-clock": self._wall_clock,
            "registry-lag": self._registry_lag,
            "registry-away": self._registry_outage,
            "session-loss": self._session_loss,
            "client-cut": self._client_cut,
            "flip": self._flip,
            "wipe": self._wipe,
            "transfer": self._transfer,
            "delete-records": self._delete_records,
            "churn": self._churn,
            "move": self._move,
            "compact": self._compact,
            **(more_kinds or {}),
        }
        for kind in world.options.troubles:
            self._streams[kind] = world.stream(f"trouble {kind}")
            self._schedule(kind)

    def end(self) -> None:
        """Stop injecting faults and undo the disk faults that are still active."""
        self._ended = True
        for broker in self._world.brokers.values():
            broker.speed.slowness = 1
            broker.speed.repair()
            broker.disk.capacity_bytes = CAPACITY_BYTES
            broker.disk.heal()

    def _schedule(self, kind: str) -> None:
        delay_us = 1 + int(
            self._streams[kind].expovariate(1.0) * self._world.options.troubles[kind] * 1000
        )
        self._world.events.after(delay_us, self._inject, kind)

    def _inject(self, kind: str) -> None:
        if self._ended:
            return
        rng = self._streams[kind]
        self._world.checker.counts[kind] += 1
        self._world.events.record_output(kind.encode(), f"fault: {kind}")
        self._kinds[kind](rng)
        self._schedule(kind)

    def _later(self, rng: random.Random, longest_ms: int, action: Callable[[], None]) -> None:
        """Run `action` after a random delay between 10% and 100% of `longest_ms`."""
        delay_us = rng.randrange(longest_ms * 100, longest_ms * 1000)
        self._world.events.after(delay_us, lambda _: action(), None)

    def _random_broker(self, rng: random.Random) -> BrokerProcess:
        return rng.choice(list(self._world.brokers.values()))

    # -- processes ---------------------------------------------------------------------------

    def _kill(self, rng: random.Random) -> None:
        self._random_broker(rng).crash(CrashMode.KILL)

    def _power_cut(self, rng: random.Random) -> None:
        self._random_broker(rng).crash(rng.choice(POWER_CUTS))

    def _blackout(self, rng: random.Random) -> None:
        for broker in self._world.brokers.values():
            broker.crash(rng.choice(POWER_CUTS))

    def _crash_inside(self, rng: random.Random) -> None:
        broker = self._random_broker(rng)
        call = broker.disk.call_count + rng.randint(1, 30)
        broker.disk.crash_at(call, after=rng.random() < 0.5)

    def _stop(self, rng: random.Random) -> None:
        self._random_broker(rng).stop()

    def _pause(self, rng: random.Random) -> None:
        broker = self._random_broker(rng)
        longest_ms = rng.choice((300, 2_500, 8_000))
        broker.pause()
        self._world.peers.start_timeouts(broker.name)
        self._world.clients.start_timeouts(broker.name)
        life = broker.generation
        self._later(rng, longest_ms, lambda: broker.resume() if broker.generation == life else None)

    # -- network -----------------------------------------------------------------------------

    def _cut_directions(self, rng: random.Random, directions: list[tuple[str, str]]) -> None:
        network = self._world.network
        for direction in directions:
            network.cut(direction)
        for place in sorted({place for direction in directions for place in direction}):
            self._world.peers.start_timeouts(place)
            self._world.clients.start_timeouts(place)
        longest_ms = rng.choice((400, 2_500, 8_000))

        def heal() -> None:
            for direction in directions:
                network.heal(direction)

        self._later(rng, longest_ms, heal)

    def _cut(self, rng: random.Random) -> None:
        """Isolate one broker, split the cluster at random, or cut the link of one pair."""
        places = [broker.name for broker in self._world.brokers.values()]
        kind, one = rng.random(), rng.choice(places)
        inside = {one} | {place for place in places if kind < 0.4 and rng.random() < 0.5}
        other = rng.choice(places)
        directions = []
        for a in places:
            for b in places:
                is_pair = kind > 0.8 and {a, b} == {one, other}
                if a != b and (is_pair or (kind <= 0.8 and (a in inside) != (b in inside))):
                    directions.append((a, b))
        self._cut_directions(rng, directions)

    def _one_way(self, rng: random.Random) -> None:
        places = [broker.name for broker in self._world.brokers.values()]
        one = rng.choice(places)
        outward = rng.random() < 0.5
        others = [place for place in places if place != one and rng.random() < 0.8]
        self._cut_directions(rng, [(one, other) if outward else (other, one) for other in others])

    def _client_cut(self, rng: random.Random) -> None:
        broker = self._random_broker(rng).name
        clients = [p for p in self._world.processes if p not in {"c0"} and p[0] != "b"]
        directions = [(c, broker) for c in clients if rng.random() < 0.7]
        self._cut_directions(rng, directions + [(broker, c) for c, _ in directions])

    def _congest(self, rng: random.Random) -> None:
        places = [broker.name for broker in self._world.brokers.values()]
        direction = (rng.choice(places), rng.choice(places))
        clogs = self._world.network.congestion
        clogs[direction] = rng.choice((20, 200))
        self._later(rng, 2_000, partial(_drop_key, clogs, direction))

    def _drop(self, rng: random.Random) -> None:
        self._world.peers.drop(self._random_broker(rng).name)

    # -- disks and clocks --------------------------------------------------------------------

    def _slow_disk(self, rng: random.Random) -> None:
        speed = self._random_broker(rng).speed
        speed.slowness = rng.choice((10, 100))

        def heal() -> None:
            speed.slowness = 1

        self._later(rng, 3_000, heal)

    def _failed_flush(self, rng: random.Random) -> None:
        broker = self._random_broker(rng)
        if broker.is_up:
            broker.disk.fail(Call.SYNC, skip=rng.randint(0, 20))

    def _full_disk(self, rng: random.Random) -> None:
        broker = self._random_broker(rng)
        disk = broker.disk
        used_bytes = disk.capacity_bytes - disk.free_bytes()
        disk.capacity_bytes = used_bytes + rng.choice((0, 500, 5_000, RESERVE_BYTES))

        def heal() -> None:
            # A crash may have replaced the disk object, so look it up again.
            broker.disk.capacity_bytes = CAPACITY_BYTES

        self._later(rng, 4_000, heal)

    def _flip(self, rng: random.Random) -> None:
        partition = str(rng.choice(self._world.partitions))
        victim = self._choose_victim(partition, rng)
        state = durable_state(victim.disk, partition)
        if state is not None and flip(victim.disk, partition, rng):
            self._world.checker.counts["flip hits"] += 1
            self._last_corrupted[partition] = victim, state.life
            self.flipped.add((victim.name, partition))
            self._world.checker.damaged.add((victim.directory_id, partition))
        # The corruption is found either by a later read or by recovery after a restart.
        if rng.random() < 0.5:
            victim.crash(CrashMode.KILL)

    def _choose_victim(self, partition: str, rng: random.Random) -> BrokerProcess:
        """Choose the broker to corrupt, so that the partition has at most one bad replica."""
        if partition not in self._last_corrupted or "wipe" in self._world.options.troubles:
            return self._victim
        victim, life = self._last_corrupted[partition]
        state = durable_state(victim.disk, partition)
        if state is None or state.life <= life or state.no_vote_up_to != MAY_VOTE:
            return victim
        self._world.checker.counts["flip mended"] += 1
        del self._last_corrupted[partition]
        self.flipped.discard((victim.name, partition))
        self._world.checker.damaged.discard((victim.directory_id, partition))
        return self._random_broker(rng)

    def _wipe(self, rng: random.Random) -> None:
        self._victim.crash(rng.choice(POWER_CUTS))
        if not self._victim.is_up and self._wipes < MAX_WIPES and self._topics_outlast_a_wipe():
            self._wipes += 1
            self._world.lost_disks[self._victim.directory_id] = self._victim.disk
            self._victim.wipe()

    def _topics_outlast_a_wipe(self) -> bool:
        """Return True if each partition that the run needs has a majority without the victim.

        If a topic is created while a broker is down or full, that broker has no vote until it has
        caught up. A wipe would then be a second failure, after which the partition rightly stops.
        """
        brokers = self._world.brokers.values()
        others = {broker.directory_id for broker in brokers if broker is not self._victim}
        return all(
            2 * len(others.intersection(row.directories)) > len(row.replicas)
            for topic in self._world.topics.values()
            if topic.name not in self._world.expendable_topics
            for row in topic.partitions
        )

    def _wall_clock(self, rng: random.Random) -> None:
        clock = self._random_broker(rng).clock
        clock.wall_skew_ms += rng.choice((-3_600_000, -1_000, 1_000, 3_600_000))

    # -- registry ----------------------------------------------------------------------------

    def _registry_lag(self, rng: random.Random) -> None:
        self._world.registry_service.lag_us = rng.choice((20_000, 500_000, 4_000_000))

    def _registry_outage(self, rng: random.Random) -> None:
        number = self._random_broker(rng).number
        service = self._world.registry_service
        service.set_disconnected(number, is_disconnected=True)
        self._later(rng, 5_000, partial(service.set_disconnected, number, is_disconnected=False))

    def _session_loss(self, rng: random.Random) -> None:
        self._world.registry_service.lose_session(self._random_broker(rng).number)

    # -- administration ----------------------------------------------------------------------

    def _transfer(self, rng: random.Random) -> None:
        number = rng.choice(list(self._world.brokers))
        self._world.admin.transfer(rng.choice(self._world.partitions), number)

    def _delete_records(self, rng: random.Random) -> None:
        partition, share = rng.choice(self._world.partitions), rng.random()
        committed_log = self._world.committed_log(partition)
        if committed_log is not None:
            before = int(committed_log.end.offset * share)
            self._world.history.may_delete(partition, before)
            self._world.admin.delete_records(partition, before)

    def _compact(self, rng: random.Random) -> None:
        self._world.admin.compact(rng.choice(self._world.partitions))

    def _churn(self, rng: random.Random) -> None:
        self._world.admin.churn(rng, len(self._world.brokers))

    def _move(self, rng: random.Random) -> None:
        self._world.admin.reassign(rng, list(self._world.brokers))


def _drop_key(clogs: dict[tuple[str, str], int], direction: tuple[str, str]) -> None:
    clogs.pop(direction, None)
