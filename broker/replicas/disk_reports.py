"""How much space brokers have for records: announcing it of this one, and knowing it of others.

Owns the rows that say so. Must not know how space is measured (`broker.replicas.disk_space`), nor
what
follows from it: who leads (`broker.replicas.leadership`), who may be asked to lead, what is warned
of,
what may move where (`broker.cluster.reassignment_status`).

One row per broker, not one per replica: a thousand replicas have no space at the same moment. It
is about a topic UUID that no topic has, so that it travels, and is made good when it was lost, as
any row.

Invariants:
    BS1 The row has an error exactly while this broker has no space; its text is that of the moment
        when space was gone, and says so.
    BS2 What another broker last announced holds until it announces something else, or is
        forgotten by the mesh.
    BS3 A broker announces no more than is free, and at least four fifths of it: what is written and
        removed moves the row seldom, and never to and fro.
    BS4 A second row has an error while there is no space even for the commands of groups.
"""

from collections.abc import Collection, Mapping
from typing import Final

from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import WHOLE_TOPIC, Holding, HoldingState, rounded_down
from ringlog.broker.replicas.disk_space import DiskSpace
from ringlog.client.errors import DiskFull, ErrorInfo

NO_TOPIC: Final = bytes(16)
"""UUID that no topic has: those are drawn with a version in them."""
COMMANDS: Final = 0
"""In the place of a partition: the row of BS4."""


def no_space_on(brokers: Collection[int]) -> str:
    """Name brokers that have none."""
    names = ", ".join(map(str, sorted(brokers)))
    return f"no disk space on broker{'s' if len(brokers) > 1 else ''} {names}"


class SpaceNews:
    """One per broker, on the reactor thread."""

    def __init__(self, mesh: Mesh, space: DiskSpace, broker_id: int) -> None:
        """Announce nothing yet."""
        self._mesh = mesh
        self._space = space
        self._broker_id = broker_id

    def look(self) -> bool:
        """Announce what has changed; gives whether this broker has no space (BS1)."""
        is_full = self._space.is_full
        if is_full != self.is_full(self._broker_id) or not (is_full or self._is_told()):
            self._mesh.hold(self._full_row() if is_full else self._room_row())
        lack = self._space.why_no_commands()
        if (lack is not None) != self.takes_no_commands(self._broker_id):
            state = HoldingState.READY if lack is None else HoldingState.DOWN
            self._mesh.hold(Holding(NO_TOPIC, COMMANDS, state, error=lack.info() if lack else None))
        return is_full

    def takes_no_commands(self, broker_id: int) -> bool:
        """Whether a broker, perhaps this one, has announced that (BS4)."""
        row = self._mesh.rows_of(NO_TOPIC).get(COMMANDS, {}).get(broker_id)
        return row is not None and row.error is not None

    def is_full(self, broker_id: int) -> bool:
        """Whether a broker, perhaps this one, has announced that it has no space."""
        row = self._rows().get(broker_id)
        return row is not None and row.error is not None

    def full(self) -> Mapping[int, ErrorInfo]:
        """Broker id -> what it says of having no space; in order of ids."""
        rows = sorted(self._rows().items())
        return {broker_id: row.error for broker_id, row in rows if row.error is not None}

    def room_bytes(self, broker_id: int) -> int | None:
        """What is free above the reserve of a broker, 0 where it is full; None: it never said."""
        row = self._rows().get(broker_id)
        return None if row is None else row.size_bytes

    def _rows(self) -> Mapping[int, Holding]:
        return self._mesh.rows_of(NO_TOPIC).get(WHOLE_TOPIC, {})

    def _is_told(self) -> bool:
        """Whether what was announced last is near enough (BS3)."""
        told_bytes, room_bytes = self.room_bytes(self._broker_id), self._space.room_bytes
        return told_bytes is not None and told_bytes <= room_bytes <= told_bytes * 5 // 4

    def _room_row(self) -> Holding:
        room_bytes = rounded_down(self._space.room_bytes)
        return Holding(NO_TOPIC, WHOLE_TOPIC, HoldingState.READY, size_bytes=room_bytes)

    def _full_row(self) -> Holding:
        space = self._space
        inodes = f"; of inodes {space.free_inodes}, and it keeps {space.reserve_inodes}"
        error = DiskFull(
            f"broker {self._broker_id} has no space for records: when that began, about "
            f"{space.free_bytes} bytes were free in its data directory, and disk_reserve_bytes "
            f"keeps {space.reserve_bytes}" + ("" if space.free_inodes is None else inodes),
            hint="free some space there (ringlog doctor tells what is free now): remove other "
            "programs' files, delete a topic, or enlarge the disk; retention and delete-records "
            "free nothing on a disk that is quite full, nor where a majority needs a replica there "
            "that is behind",
        )
        return Holding(NO_TOPIC, WHOLE_TOPIC, HoldingState.DOWN, error=error.info())
