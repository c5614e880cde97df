"""A simulated consumer group without faults, invariant checks or a built-in workload.

Any delay that a test measures here is caused by the members, brokers or coordinators themselves.
"""

import random
from collections import Counter
from collections.abc import Callable

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.group.config import GroupConfig
from ringlog.client.network.requests import ANY_BROKER, Request
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.record import Record
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.groups.group_member import ConsumeStyle, GroupMember, Outcome
from ringlog.tools.simulator.cluster.groups.group_workload import GROUP_ID
from ringlog.tools.simulator.cluster.options import Options, Topic
from ringlog.tools.simulator.cluster.world import ClusterWorld

TOPIC = "t"
TIMEOUT_US = 600_000_000


class _NoChecks:
    """Ignores every call. A mock would record them, which is slow."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_arguments, **_named: None


def fault_free_options(partitions: int) -> Options:
    """Return the options for three brokers and one topic, without clients or faults."""
    return Options(
        brokers=3,
        topics=(Topic(TOPIC, partitions, 3, {}),),
        producers=0,
        consumers=0,
        send_ms=1,
        value_bytes=0,
        acks=-1,
        latency_us=100,
        sync_us=300,
        clock_rates=(1_000, 1_000, 1_000),
        ends_dark=False,
        troubles={},
    )


class FaultFreeWorld(ClusterWorld):
    """A cluster of three brokers and one topic, to which tests add group members."""

    def __init__(
        self, partitions: int, *, session_timeout_ms: int | None = None, mode: str | None = None
    ) -> None:
        super().__init__(1, options=fault_free_options(partitions))
        settings = GroupSettings(mode, session_timeout_ms=session_timeout_ms, dead_letter_topic="")
        self._config = ConsumerConfig(
            group=GroupConfig(GROUP_ID, settings), auto_offset_reset="earliest"
        )
        self.members: list[GroupMember] = []
        self.processed: list[tuple[int, int]] = []
        """The partition and the simulated time (microseconds) of each processed record."""

    def on_event(self, broker: BrokerProcess) -> None:
        """Skip the invariant checks."""

    def _begin_load(self) -> None:
        """Start no producers or readers."""

    def start_member(self, number: int) -> None:
        """Start a member that looks up the topic and then joins, as `subscribe` does."""
        client = self.client(f"g{number}")
        body = MetadataRequest([TOPIC])
        look = Request(
            ANY_BROKER, body, timeout_ms=60_000, on_done=lambda *_: self._join(client, number)
        )
        client.call(lambda: client.submit(look))

    def _join(self, client: ClientProcess, number: int) -> None:
        topic = self.topics[TOPIC]
        member = GroupMember(
            client,
            self._config,
            _NoChecks(),
            random.Random(number),
            topics={TOPIC: (topic.topic_uuid, len(topic.partitions))},
            style=ConsumeStyle.POLL,
            outcome_of=self._process,
            busy_us=1,
            on_exit=lambda _member: None,
        )
        self.members.append(member)

    def _process(self, record: Record) -> Outcome:
        self.processed.append((record.partition, self.events.now_us))
        return Outcome.ACK

    def have_joined(self, count: int) -> bool:
        """Return True if exactly `count` members exist and all of them have joined."""
        return len(self.members) == count and all(member.has_joined for member in self.members)

    def is_balanced(self) -> bool:
        """Return True if the assignment is balanced and each partition has exactly one owner."""
        held = Counter(one for member in self.members for one in member.core.assignment)
        shares = [len(member.core.assignment) for member in self.members]
        return max(shares) - min(shares) <= 1 and held == Counter(self.partitions)

    def until(self, holds: Callable[[], bool]) -> float:
        """Run until `holds()` is true. Return the simulated time in seconds, up to 0.2 s late."""
        self._until(holds, TIMEOUT_US, lambda: f"{len(self.members)} members have started")
        return self.events.now_us / 1e6
