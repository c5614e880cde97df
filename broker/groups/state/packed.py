"""The form in which an idle group is kept in memory: the encoded commands of its snapshot.

A `Ledger` takes about 2 KB even if it holds only an offset, and its encoded form about 30 bytes.
Packing changes nothing in the group log, so each coordinator decides it by itself.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import (
    Command,
    GroupAltered,
    GroupEmptied,
    GroupMade,
    GroupPaused,
    LedgerCommand,
    LedgerRestored,
    LetGo,
    Retried,
    Settled,
    TopicMet,
    TopicNamed,
    decode_commands,
    encode_commands,
)

_AT_REST = frozenset(
    {GroupMade, GroupEmptied, TopicNamed, TopicMet, LedgerRestored, Settled, Retried, LetGo}
    | {GroupAltered, GroupPaused}
)
"""A snapshot with only these commands has no member, pending dead letter or transaction."""


class Finished(NamedTuple):
    """The records of one partition that a group has finished."""

    committed: int
    metadata: str
    settled: list[int]
    """The finished ranges above the committed offset, as [start, end, ...]."""


class PackedGroup(msgspec.Struct, frozen=True, gc=False):
    """An idle group. The garbage collector never visits it."""

    empty_since_ms: int
    outline: bytes
    """The commands for its settings and topics. They have no time, so many groups' are equal."""
    ledgers: bytes

    @property
    def size_bytes(self) -> int:
        """The size of its encoded commands."""
        return len(self.outline) + len(self.ledgers)

    def snapshot(self) -> list[Command]:
        """Return the commands that rebuild the group."""
        outline = _with_time(decode_commands(self.outline), self.empty_since_ms)
        return outline + decode_commands(self.ledgers)

    def finished(self) -> Mapping[PartitionKey, Finished]:
        """Return the progress in each partition that has an offset. Do not modify it."""
        return _finished(self.ledgers)

    def lost(self) -> Mapping[PartitionKey, int]:
        """Return `Ledger.lost` for each partition."""
        ledgers = (one for one in decode_commands(self.ledgers) if isinstance(one, LedgerRestored))
        return {(one.topic_uuid, one.partition): one.lost for one in ledgers}


def pack(snapshot: Sequence[Command], idle_before_ms: int) -> PackedGroup | None:
    """Pack a group's snapshot. Return None if the group is not idle, or has work in progress."""
    emptied = next((one for one in snapshot if isinstance(one, GroupEmptied)), None)
    if emptied is None or emptied.at_ms >= idle_before_ms:
        return None
    if not _AT_REST.issuperset(map(type, snapshot)):
        return None
    outline = [one for one in snapshot if not isinstance(one, LedgerCommand)]
    ledgers = [one for one in snapshot if isinstance(one, LedgerCommand)]
    return PackedGroup(
        emptied.at_ms, encode_commands(_with_time(outline, 0)), encode_commands(ledgers)
    )


def _with_time(commands: Sequence[Command], at_ms: int) -> list[Command]:
    return [replace(one, at_ms=at_ms) if isinstance(one, GroupEmptied) else one for one in commands]


@lru_cache(maxsize=1)  # an import compares a group's partitions one after another
def _finished(ledgers: bytes) -> Mapping[PartitionKey, Finished]:
    found: dict[PartitionKey, Finished] = {}
    for one in decode_commands(ledgers):
        if isinstance(one, LedgerRestored) and one.committed >= 0:
            found[one.topic_uuid, one.partition] = Finished(one.committed, one.metadata, [])
        elif isinstance(one, Settled) and (row := found.get((one.topic_uuid, one.partition))):
            row.settled.extend(one.ranges)
    return found
