"""Gossips the problems that only one broker can see, so that every broker can list them.

Like a disk report, each problem is a replica state under the reserved topic UUID. The digest does
not cover the field that holds it. The state's epoch holds a checksum of the problem instead, which
makes the digest change with it.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import MAX_TEXT, ReplicaState, ReplicaStatus
from ringlog.broker.replicas.disk_reports import GROUP_LOGS, NO_TOPIC
from ringlog.client.protocol.health import Problem, problem

FIRST_NUMBER = GROUP_LOGS + 1
MAX_OF_A_KIND = 10
MAX_TEXT_BYTES = 4 * MAX_TEXT
"""Keeps a state with a problem smaller than one with an error, which any message has room for."""


class ProblemReports:
    """The problems that each broker has published. Reactor thread only."""

    def __init__(self, gossip: Gossip, broker_id: int) -> None:
        self._gossip = gossip
        self._broker_id = broker_id
        self._count = 0

    def publish(self, problems: Sequence[Problem]) -> None:
        """Replace this broker's report. Only changes are sent."""
        rows = list(self._limited(problems))
        for number, one in enumerate(rows, FIRST_NUMBER):
            checksum = zlib.crc32(one.text.encode())
            self._gossip.set_state(
                ReplicaState(NO_TOPIC, number, ReplicaStatus.READY, checksum, problem=one)
            )
        for index in range(len(rows), self._count):
            self._gossip.remove_state(NO_TOPIC, FIRST_NUMBER + index)
        self._count = len(rows)

    def of(self, broker_id: int) -> list[Problem]:
        """Return a broker's last report, which is out of date if it cannot be reached."""
        rows = sorted(self._gossip.states_of(NO_TOPIC).items())
        states = (by_broker.get(broker_id) for _, by_broker in rows)
        return [state.problem for state in states if state and state.problem]

    def overloaded(self, broker_ids: Iterable[int]) -> list[int]:
        """Return those of the brokers that report being overloaded."""
        return [key for key in broker_ids if any(one.kind == "overloaded" for one in self.of(key))]

    def _limited(self, problems: Sequence[Problem]) -> Iterator[Problem]:
        counts = Counter[str]()
        for one in problems:
            # There are only so many brokers, and others rely on the whole list of broken links.
            counts[one.kind] += one.broker_id < 0
            if counts[one.kind] <= MAX_OF_A_KIND:
                text = one.text.encode(errors="backslashreplace")[:MAX_TEXT_BYTES]
                yield msgspec.structs.replace(one, text=text.decode(errors="ignore"))
        for kind, count in counts.items():
            if (more := count - MAX_OF_A_KIND) > 0:
                yield problem(kind, f"broker {self._broker_id} has {more} more of the kind {kind}")
