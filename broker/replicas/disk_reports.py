"""Gossip this broker's free disk space and disk speed, and look up those of other brokers.

Space is reported per broker, because all of a broker's replicas run out of it together. A report is
an ordinary replica state under a reserved topic UUID, so gossip spreads and resynchronizes it like
any other. It stays valid until the broker replaces it or gossip forgets the broker.

- The main report carries an error exactly while the broker is full. The error's figures are those
  from when the disk became full.
- Otherwise it carries the free space above the reserve, rounded down to between 80% and 100% of the
  true value. Small changes therefore do not cause new reports.
- Its epoch holds what the broker lacks to have twice its reserve (`groups.retention_holds`).
- A second report carries an error while there is no space even for consumer group logs.
- A third exists only while the disk is slow or the broker is withdrawn (`health.stall_rules`). Its
  epoch holds the longest recent wait. It has no error.
"""

from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import (
    WHOLE_TOPIC,
    ReplicaState,
    ReplicaStatus,
    rounded_down,
)
from ringlog.broker.replicas.disk_space import DiskSpace
from ringlog.client.errors import DiskFull, ErrorInfo

NO_TOPIC: Final = bytes(16)
"""Topic UUID of the disk reports. Real topic UUIDs are random, so none is all zeros."""
GROUP_LOGS: Final = 0
"""Partition number of the report about space for consumer group logs."""
SPEED: Final = 2**31 - 1
"""Partition number of the report about speed. The numbers in between carry problems."""


def no_space_on(brokers: Collection[int]) -> str:
    """Return a phrase such as "no disk space on brokers 1, 2"."""
    names = ", ".join(map(str, sorted(brokers)))
    return f"no disk space on broker{'s' if len(brokers) > 1 else ''} {names}"


class DiskReports:
    """The disk space reports of all brokers. Runs on the reactor thread."""

    def __init__(self, gossip: Gossip, space: DiskSpace, broker_id: int) -> None:
        self._gossip = gossip
        self._space = space
        self._broker_id = broker_id
        self._all_reports: Mapping[int, Mapping[int, ReplicaState]] = {}

    def publish(self) -> bool:
        """Gossip any change in this broker's disk space, and return True if the disk is full."""
        is_full = self._space.is_full
        report = self._reports().get(self._broker_id)
        is_current = is_full == self.is_full(self._broker_id) and (
            is_full or self._is_report_current()
        )
        if report is None or not is_current:
            report = self._full_report() if is_full else self._free_space_report()
        self._gossip.set_state(replace(report, leader_epoch=self._space.lacking_bytes))
        error = self._space.group_log_error()
        if (error is not None) != self.is_full_for_groups(self._broker_id):
            state = ReplicaStatus.READY if error is None else ReplicaStatus.DOWN
            self._gossip.set_state(
                ReplicaState(NO_TOPIC, GROUP_LOGS, state, error=error.info() if error else None)
            )
        return is_full

    def publish_speed(self, worst_wait_ms: int, *, is_withdrawn: bool) -> None:
        """Gossip how slow this broker's disk is, and whether the broker has given up its roles."""
        if worst_wait_ms or is_withdrawn:
            state = ReplicaStatus.DOWN if is_withdrawn else ReplicaStatus.READY
            self._gossip.set_state(ReplicaState(NO_TOPIC, SPEED, state, worst_wait_ms))
        else:
            self._gossip.remove_state(NO_TOPIC, SPEED)

    def worst_wait_ms(self, broker_id: int) -> int:
        """Return a broker's longest recent wait for its disk, or 0 if it reports none."""
        row = self._gossip.states_of(NO_TOPIC).get(SPEED, {}).get(broker_id)
        return 0 if row is None else row.leader_epoch

    def withdrawn(self) -> frozenset[int]:
        """Return the brokers that gave up their roles because of a stalled or totally full disk."""
        rows = self._gossip.states_of(NO_TOPIC).get(SPEED, {})
        return frozenset(key for key, row in rows.items() if row.state is ReplicaStatus.DOWN)

    def is_full_for_groups(self, broker_id: int) -> bool:
        """Return True if the broker reports that it has no space for consumer group logs."""
        row = self._gossip.states_of(NO_TOPIC).get(GROUP_LOGS, {}).get(broker_id)
        return row is not None and row.error is not None

    def is_full(self, broker_id: int) -> bool:
        """Return True if the broker reports that it has no space for records."""
        row = self._reports().get(broker_id)
        return row is not None and row.error is not None

    def is_any_full(self) -> bool:
        """Return True if some broker reports a lack of space, for records or for group logs."""
        if not self._all_reports:  # the view stays live for as long as it has a report
            self._all_reports = self._gossip.states_of(NO_TOPIC)
        for reports in self._all_reports.values():
            for row in reports.values():
                if row.error is not None:
                    return True
        return False

    def full(self) -> Mapping[int, ErrorInfo]:
        """Return the reported error of each full broker, ordered by broker id."""
        rows = sorted(self._reports().items())
        return {broker_id: row.error for broker_id, row in rows if row.error is not None}

    def available_bytes(self, broker_id: int) -> int | None:
        """Return a broker's free bytes above its reserve: 0 if full, None if not reported."""
        row = self._reports().get(broker_id)
        return None if row is None else row.size_bytes

    def lacking_bytes(self, broker_id: int) -> int:
        """Return how much a broker reports that it must free to have twice its reserve."""
        row = self._reports().get(broker_id)
        return 0 if row is None else row.leader_epoch

    def _reports(self) -> Mapping[int, ReplicaState]:
        return self._gossip.states_of(NO_TOPIC).get(WHOLE_TOPIC, {})

    def _is_report_current(self) -> bool:
        """Return True if the last reported free space is 80% to 100% of the current value."""
        reported_bytes, room_bytes = (
            self.available_bytes(self._broker_id),
            self._space.available_bytes,
        )
        return (
            reported_bytes is not None and reported_bytes <= room_bytes <= reported_bytes * 5 // 4
        )

    def _free_space_report(self) -> ReplicaState:
        room_bytes = rounded_down(self._space.available_bytes)
        return ReplicaState(NO_TOPIC, WHOLE_TOPIC, ReplicaStatus.READY, size_bytes=room_bytes)

    def _full_report(self) -> ReplicaState:
        space = self._space
        inodes = f"; {space.free_inodes} inodes were free, with {space.reserve_inodes} reserved"
        error = DiskFull(
            f"broker {self._broker_id} has no space for records: about "
            f"{space.free_bytes} bytes were free in its data directory when it became "
            f"full, and disk_reserve_bytes is {space.reserve_bytes}"
            + ("" if space.free_inodes is None else inodes),
            hint="free some space there (ringlog doctor shows the current figure): remove "
            "other programs' files, delete a topic, or enlarge the disk; retention and "
            "delete-records free nothing if the disk is completely full, or if a "
            "majority needs a lagging replica on it",
        )
        return ReplicaState(NO_TOPIC, WHOLE_TOPIC, ReplicaStatus.DOWN, error=error.info())
