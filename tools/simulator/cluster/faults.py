"""Injects faults into a simulated cluster.

Each kind of fault has its own random generator, so disabling one kind does not change the times or
targets of the others.

Only one replica of a partition is corrupted at a time. Another becomes eligible once the first has
been re-replicated and may vote again. In runs that also wipe disks, all corruption and all wipes
hit the same broker.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.tools.simulator.cluster.broker_process import (
    CAPACITY_BYTES,
    RESERVE_BYTES,
    BrokerProcess,
)
from ringlog.tools.simulator.cluster.corruption import flip
from ringlog.tools.simulator.cluster.durable_view import durable_state
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

MOST_WIPES = 2
"""The maximum number of disk wipes. The first orphans a voter, and the second a learner."""

POWER_CUTS = (CrashMode.POWER_CUT, CrashMode.POWER_CUT, CrashMode.LOSE_ALL, CrashMode.SURVIVE_ALL)


class Troubles:
    """Injects the faults of one run, starting as soon as it is constructed."""

    def __init__(self, world: "ClusterWorld") -> None:
        self._world = world
        self._ended = False
        self._streams: dict[str, random.Random] = {}
        self._victim = world.stream("victim").choice(list(world.brokers.values()))
        """The only broker whose disk may be wiped, and the first one to be corrupted."""
        self._hurt: dict[str, tuple[BrokerProcess, int]] = {}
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
            "clog": self._clog,
            "drop": self._drop,
            "slow-disk": self._slow_disk,
            "failed-flush": self._failed_flush,
            "full-disk": self._full_disk,
            "wall-clock": self._wall_clock,
            "registry-lag": self._registry_lag,
            "registry-away": self._registry_away,
            "session-loss": self._session_loss,
            "client-cut": self._client_cut,
            "flip": self._flip,
            "wipe": self._wipe,
            "transfer": self._transfer,
            "delete-records": self._delete_records,
            "churn": self._churn,
            "move": self._move,
        }
        for kind in world.options.troubles:
            self._streams[kind] = world.stream(f"trouble {kind}")
            self._plan(kind)

    def end(self) -> None:
        """Stop injecting faults and undo the disk faults that are still active."""
        self._ended = True
        for broker in self._world.brokers.values():
            broker.speed.slowness = 1
            broker.disk.capacity_bytes = CAPACITY_BYTES
            broker.disk.heal()

    def _plan(self, kind: str) -> None:
        delay_us = 1 + int(
            self._streams[kind].expovariate(1.0) * self._world.options.troubles[kind] * 1000
        )
        self._world.events.after(delay_us, self._happen, kind)

    def _happen(self, kind: str) -> None:
        if self._ended:
            return
        rng = self._streams[kind]
        self._world.judge.counts[kind] += 1
        self._world.events.effect(kind.encode(), f"fault: {kind}")
        self._kinds[kind](rng)
        self._plan(kind)

    def _later(self, rng: random.Random, longest_ms: int, action: Callable[[], None]) -> None:
        """Run `action` after a random delay between 10% and 100% of `longest_ms`."""
        delay_us = rng.randrange(longest_ms * 100, longest_ms * 1000)
        self._world.events.after(delay_us, lambda _: action(), None)

    def _some(self, rng: random.Random) -> BrokerProcess:
        return rng.choice(list(self._world.brokers.values()))

    # -- processes ---------------------------------------------------------------------------

    def _kill(self, rng: random.Random) -> None:
        self._some(rng).crash(CrashMode.KILL)

    def _power_cut(self, rng: random.Random) -> None:
        self._some(rng).crash(rng.choice(POWER_CUTS))

    def _blackout(self, rng: random.Random) -> None:
        for broker in self._world.brokers.values():
            broker.crash(rng.choice(POWER_CUTS))

    def _crash_inside(self, rng: random.Random) -> None:
        broker = self._some(rng)
        call = broker.disk.call_count + rng.randint(1, 30)
        broker.disk.crash_at(call, after=rng.random() < 0.5)

    def _stop(self, rng: random.Random) -> None:
        self._some(rng).stop()

    def _pause(self, rng: random.Random) -> None:
        broker = self._some(rng)
        longest_ms = rng.choice((300, 2_500, 8_000))
        broker.pause()
        self._world.peers.watch(broker.place)
        self._world.clients.watch(broker.place)
        life = broker.life
        self._later(rng, longest_ms, lambda: broker.go_on() if broker.life == life else None)

    # -- network -----------------------------------------------------------------------------

    def _cut_ways(self, rng: random.Random, ways: list[tuple[str, str]]) -> None:
        weather = self._world.weather
        for way in ways:
            weather.cut(way)
        for place in sorted({place for way in ways for place in way}):
            self._world.peers.watch(place)
            self._world.clients.watch(place)
        longest_ms = rng.choice((400, 2_500, 8_000))

        def mend() -> None:
            for way in ways:
                weather.mend(way)

        self._later(rng, longest_ms, mend)

    def _cut(self, rng: random.Random) -> None:
        """Isolate one broker, split the cluster at random, or cut the link of one pair."""
        places = [broker.place for broker in self._world.brokers.values()]
        kind, one = rng.random(), rng.choice(places)
        inside = {one} | {place for place in places if kind < 0.4 and rng.random() < 0.5}
        other = rng.choice(places)
        ways = []
        for a in places:
            for b in places:
                is_pair = kind > 0.8 and {a, b} == {one, other}
                if a != b and (is_pair or (kind <= 0.8 and (a in inside) != (b in inside))):
                    ways.append((a, b))
        self._cut_ways(rng, ways)

    def _one_way(self, rng: random.Random) -> None:
        places = [broker.place for broker in self._world.brokers.values()]
        one = rng.choice(places)
        outward = rng.random() < 0.5
        others = [place for place in places if place != one and rng.random() < 0.8]
        self._cut_ways(rng, [(one, other) if outward else (other, one) for other in others])

    def _client_cut(self, rng: random.Random) -> None:
        broker = self._some(rng).place
        clients = [p for p in self._world.processes if p not in {"c0"} and p[0] != "b"]
        ways = [(c, broker) for c in clients if rng.random() < 0.7]
        self._cut_ways(rng, ways + [(broker, c) for c, _ in ways])

    def _clog(self, rng: random.Random) -> None:
        places = [broker.place for broker in self._world.brokers.values()]
        way = (rng.choice(places), rng.choice(places))
        clogs = self._world.weather.clogs
        clogs[way] = rng.choice((20, 200))
        self._later(rng, 2_000, partial(_drop_key, clogs, way))

    def _drop(self, rng: random.Random) -> None:
        self._world.peers.drop(self._some(rng).place)

    # -- disks and clocks --------------------------------------------------------------------

    def _slow_disk(self, rng: random.Random) -> None:
        speed = self._some(rng).speed
        speed.slowness = rng.choice((10, 100))

        def mend() -> None:
            speed.slowness = 1

        self._later(rng, 3_000, mend)

    def _failed_flush(self, rng: random.Random) -> None:
        broker = self._some(rng)
        if broker.is_up:
            broker.disk.fail(Call.SYNC, skip=rng.randint(0, 20))

    def _full_disk(self, rng: random.Random) -> None:
        broker = self._some(rng)
        disk = broker.disk
        used_bytes = disk.capacity_bytes - disk.free_bytes()
        disk.capacity_bytes = used_bytes + rng.choice((0, 500, 5_000, RESERVE_BYTES))

        def mend() -> None:
            # A crash may have replaced the disk object, so look it up again.
            broker.disk.capacity_bytes = CAPACITY_BYTES

        self._later(rng, 4_000, mend)

    def _flip(self, rng: random.Random) -> None:
        partition = str(rng.choice(self._world.partitions))
        victim = self._to_damage(partition, rng)
        state = durable_state(victim.disk, partition)
        if state is not None and flip(victim.disk, partition, rng):
            self._world.judge.counts["flip hits"] += 1
            self._hurt[partition] = victim, state.life
            self.flipped.add((victim.place, partition))
            self._world.judge.damaged.add((victim.directory_id, partition))
        # The corruption is found either by a later read or by recovery after a restart.
        if rng.random() < 0.5:
            victim.crash(CrashMode.KILL)

    def _to_damage(self, partition: str, rng: random.Random) -> BrokerProcess:
        """Choose the broker to corrupt, so that the partition has at most one bad replica."""
        if partition not in self._hurt or "wipe" in self._world.options.troubles:
            return self._victim
        victim, life = self._hurt[partition]
        state = durable_state(victim.disk, partition)
        if state is None or state.life <= life or state.no_vote_up_to != MAY_VOTE:
            return victim
        self._world.judge.counts["flip mended"] += 1
        del self._hurt[partition]
        self.flipped.discard((victim.place, partition))
        self._world.judge.damaged.discard((victim.directory_id, partition))
        return self._some(rng)

    def _wipe(self, rng: random.Random) -> None:
        self._victim.crash(rng.choice(POWER_CUTS))
        if not self._victim.is_up and self._wipes < MOST_WIPES:
            self._wipes += 1
            self._world.lost_disks[self._victim.directory_id] = self._victim.disk
            self._victim.wipe()

    def _wall_clock(self, rng: random.Random) -> None:
        clock = self._some(rng).clock
        clock.wall_skew_ms += rng.choice((-3_600_000, -1_000, 1_000, 3_600_000))

    # -- registry ----------------------------------------------------------------------------

    def _registry_lag(self, rng: random.Random) -> None:
        self._world.service.lag_us = rng.choice((20_000, 500_000, 4_000_000))

    def _registry_away(self, rng: random.Random) -> None:
        number = self._some(rng).number
        service = self._world.service
        service.set_away(number, is_away=True)
        self._later(rng, 5_000, partial(service.set_away, number, is_away=False))

    def _session_loss(self, rng: random.Random) -> None:
        self._world.service.lose_session(self._some(rng).number)

    # -- administration ----------------------------------------------------------------------

    def _transfer(self, rng: random.Random) -> None:
        number = rng.choice(list(self._world.brokers))
        self._world.admin.transfer(rng.choice(self._world.partitions), number)

    def _delete_records(self, rng: random.Random) -> None:
        partition, share = rng.choice(self._world.partitions), rng.random()
        golden = self._world.golden(partition)
        if golden is not None:
            before = int(golden.end.offset * share)
            self._world.history.may_delete(partition, before)
            self._world.admin.delete_records(partition, before)

    def _churn(self, rng: random.Random) -> None:
        self._world.admin.churn(rng, len(self._world.brokers))

    def _move(self, rng: random.Random) -> None:
        self._world.admin.move(rng, list(self._world.brokers))


def _drop_key(clogs: dict[tuple[str, str], int], way: tuple[str, str]) -> None:
    clogs.pop(way, None)
