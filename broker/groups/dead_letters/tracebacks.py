"""Keeps the tracebacks of failed records until their dead letters are written.

They are only in the coordinator's memory, because they would be most of the group log and of its
snapshots. A dead letter therefore has none if the coordinator changes before the copy is made, or
if `MAX_KEPT` later records fail first.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence

from ringlog.broker.groups.state.commands import Command, ParkingStarted
from ringlog.broker.groups.state.ledger import DeadLetterState
from ringlog.client.group.failure_reasons import MAX_TRACEBACK_BYTES
from ringlog.client.protocol.groups import Failure

MAX_KEPT = 2_000


class Tracebacks:
    """The latest tracebacks of one coordinator's groups."""

    def __init__(self) -> None:
        self._texts = OrderedDict[tuple[bytes, int, int, str, int], bytes]()
        """By topic, partition, offset, member and time, so no later failure inherits one."""

    def keep(self, commands: Iterable[Command], failed: Sequence[Failure]) -> None:
        """Keep the tracebacks of those failures that `commands` dead-letter."""
        texts = {one.start: one.traceback for one in failed if one.traceback}
        for row in commands if texts else ():
            if isinstance(row, ParkingStarted) and (text := texts.get(row.ranges[0])):
                key = (row.topic_uuid, row.partition, row.ranges[0], row.member_id, row.started_ms)
                self._texts[key] = text.encode()[:MAX_TRACEBACK_BYTES]
                if len(self._texts) > MAX_KEPT:
                    self._texts.popitem(last=False)

    def of(
        self, topic_uuid: bytes, partition: int, failures: Mapping[int, DeadLetterState]
    ) -> dict[int, bytes]:
        """Return the known tracebacks of these records, by offset."""
        return {
            at: text
            for at, why in failures.items()
            if (text := self._texts.get((topic_uuid, partition, at, why.member_id, why.started_ms)))
        }
