"""Takes a simulated cluster past its capacity, and checks its bounds and its recovery.

One broker is slow in three ways, one after another. Its CPU meets a spike of sends whose callers
retry. Its disk hangs under load. Last, it returns from a crash to a backlog and a slow disk.
Besides the rules of `cluster.world`, a run can report:

- OV1: A follower held more unstored bytes than its leaders' budgets allow.
- OV2: Budget was still in use in a quiescent cluster.
- OV3: The usual load was not served in time after the spike.
- OV4: The status did not say "overloaded" during the spike, or still said so long after it.
- OV5: The spike caused an election.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial

from ringlog.broker.core import BrokerCore
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.checks.liveness import (
    describe_pending,
    is_quiescent,
    replicas_of,
)
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.options import Options, Topic
from ringlog.tools.simulator.cluster.workload import Producer
from ringlog.tools.simulator.cluster.world import (
    RECOVERY_TIMEOUT_US,
    ClusterWorld,
    logging_disabled,
)
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.violation import Violation

CALLERS = 8
CALL_TIMEOUT_US = 2_000_000
RETRIES = 3
FRAME_US = 15_000
"""The slow broker's time for a header or a batch. It serves 33 single records a second."""
USUAL_RATE = 12
SPIKE_RATE = 150
SPIKE_MS = 6_000
RECOVERY_MS = 10_000
WATCH_MS = 6_000

BUDGET_BYTES = 8 << 10
BACKLOG_BYTES = 4_000
"""What each partition gets while the slow broker stores nothing."""
APPEND_BYTES = BACKLOG_BYTES + 200
MAX_UNSTORED_BYTES = 2 * (BUDGET_BYTES + 3 * APPEND_BYTES)
"""There are two leaders, and each of their three shares may be exceeded by one append."""

OPTIONS = Options(
    brokers=3,
    topics=(Topic("t", 30, 3, {}),),
    producers=0,
    consumers=0,
    send_ms=0,
    value_bytes=0,
    acks=-1,
    latency_us=500,
    sync_us=2_000,
    clock_rates=(1_000,) * 3,
    ends_dark=False,
    troubles={},
    settings={"leader_balance_interval_ms": 600_000},
)


class _Caller:
    """Sends as a web worker does: a record that is not confirmed in time is sent again."""

    def __init__(self, world: ClusterWorld, name: str) -> None:
        self.timeouts = 0
        self._client = world.client(name)
        self._producer = Producer(
            self._client,
            world.history,
            world.stream(name),
            world.partitions,
            acks=-1,
            send_ms=0,
            value_bytes=0,
            config=ProducerConfig(),
        )
        self._producer.is_stopped = True  # it sends nothing by itself

    def send(self, place: TopicPartition, size_bytes: int = 0, retries: int = RETRIES) -> None:
        self._client.call(partial(self._attempt, place, size_bytes, retries))

    def _attempt(self, place: TopicPartition, size_bytes: int, retries: int) -> None:
        def check(delivery: Delivery) -> None:
            if not delivery.batch.done:
                self.timeouts += 1
                if retries:
                    self._attempt(place, size_bytes, retries - 1)

        sent = self._producer.send(place, size_bytes)
        self._client.later(CALL_TIMEOUT_US, Kind.CALL, check, sent)


class OverloadWorld(ClusterWorld):
    """Three brokers with small replication budgets. The seed chooses the slow one."""

    def __init__(
        self,
        seed: int,
        *,
        without: Collection[str] = (),
        trace: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(seed, options=OPTIONS, without=without, trace=trace)
        self.faults_ended = True  # no random faults are injected
        self._rng = self.stream("overload")
        self._slow, self._witness = self._rng.sample(list(self.brokers.values()), 2)
        self._callers = [_Caller(self, f"c{number + 1}") for number in range(CALLERS)]

    def on_opened(self, broker: BrokerProcess) -> None:
        """Shrink the broker's budgets to the size of the simulated records."""
        budgets = _core(broker).raft_links.budgets
        budgets.max_peer_bytes = BUDGET_BYTES
        budgets.divide_among(len(self.brokers) - 1)

    def on_event(self, broker: BrokerProcess) -> None:
        """Check the slow broker's memory too."""
        super().on_event(broker)
        unstored_bytes = _core(broker).metrics.unstored_bytes_now
        if broker is self._slow and unstored_bytes > MAX_UNSTORED_BYTES:
            raise Violation("OV1", f"{broker.name} holds {unstored_bytes} unstored bytes")

    def restart(self, broker: BrokerProcess) -> None:
        """Leave a crashed broker down until `run` starts it."""

    def run(self, steps: int) -> None:
        """Run the three phases, whose length is fixed. Raises Violation."""
        del steps
        slow = self._slow
        with logging_disabled():
            self._boot()
            self._settle()
            led = self._led_by(slow)
            self._spike(led[:2])

            slow.speed.hang(self.events.now_us)
            self._write_backlog([one for one in self.partitions if one not in led])
            slow.speed.repair()
            self._settle()

            slow.crash(CrashMode.KILL)
            self._write_backlog(self.partitions)
            slow.start()
            self._until(lambda: slow.is_serving, RECOVERY_TIMEOUT_US, lambda: "no restart")
            slow.speed.extra_us = 200_000
            self._settle()
            self._read_all()

    def _spike(self, places: Sequence[TopicPartition]) -> None:
        elections = self._elections()
        self._offer(places, USUAL_RATE, 3_000)
        self._slow.frame_us = FRAME_US
        self._offer(places, SPIKE_RATE, SPIKE_MS)
        if not self._says_overloaded():
            raise Violation("OV4", "the status does not name the overloaded broker")
        self._offer(places, USUAL_RATE, RECOVERY_MS)
        timeouts = self.checker.counts["timeouts in the spike"] = self._timeouts()
        self._offer(places, USUAL_RATE, WATCH_MS)
        if late := self._timeouts() - timeouts:
            raise Violation("OV3", f"{late} sends timed out long after the spike")
        if self._says_overloaded():
            raise Violation("OV4", "the status still says overloaded")
        if self._elections() != elections:
            raise Violation("OV5", f"{self._elections() - elections} elections were held")
        self._settle()
        self._slow.frame_us = 0

    def _offer(self, places: Sequence[TopicPartition], rate: int, duration_ms: int) -> None:
        rng, events = self._rng, self.events
        end_ms = events.now_ms + duration_ms
        while events.now_ms < end_ms:
            rng.choice(self._callers).send(rng.choice(places))
            events.run_until_ms(events.now_ms + 1 + int(rng.expovariate(rate / 1000)))

    def _write_backlog(self, places: Sequence[TopicPartition]) -> None:
        """Write to each partition. That must succeed without the slow broker."""
        for place in places:
            self._callers[0].send(place, BACKLOG_BYTES, retries=0)
        self._until(
            lambda: not self.history.open, RECOVERY_TIMEOUT_US, lambda: describe_pending(self)
        )

    def _settle(self) -> None:
        self._until(lambda: is_quiescent(self), RECOVERY_TIMEOUT_US, lambda: describe_pending(self))
        self.events.run_until_ms(self.events.now_ms + 1_000)  # for the last acks
        for broker in self.brokers.values():
            if used_bytes := _core(broker).raft_links.budgets.used_bytes:
                raise Violation("OV2", f"{broker.name} still counts {used_bytes} bytes in flight")

    def _led_by(self, broker: BrokerProcess) -> list[TopicPartition]:
        return [
            place
            for place in self.partitions
            if replicas_of(self, place)[0].group.leader == broker.directory_id
        ]

    def _says_overloaded(self) -> bool:
        status = ClusterStatus.of(next(filter(None, _core(self._witness).status.in_steps())))
        return any(one.kind == "overloaded" for one in status.problems)

    def _timeouts(self) -> int:
        return sum(caller.timeouts for caller in self._callers)

    def _elections(self) -> int:
        return sum(_core(broker).metrics.elections_won for broker in self.brokers.values())


def _core(broker: BrokerProcess) -> BrokerCore:
    assert broker.core is not None, f"{broker.name} is down"
    return broker.core
