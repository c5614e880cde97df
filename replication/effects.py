"""What a Raft role asks of the world: effects; and what its driver asks of it.

Owns the protocol between `replication.raft` and `replication.driver`. Must not know files,
sockets, clocks, or what users do with a partition.

Invariants:
    S1  Effects are done in the order given. What they are for was decided already: an effect may
        be late, never refused.

Source: etcd raft's `Ready`.
"""

from typing import Protocol

import msgspec

from ringlog.replication.messages import Message, Payload
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position


class SaveState(msgspec.Struct, frozen=True):
    """Store `state` durably, then call `on_state_saved`. Effects behind it do not wait."""

    state: RaftState


class Commit(msgspec.Struct, frozen=True):
    """Everything before `position` is committed (exclusive end)."""

    position: Position


class Send(msgspec.Struct, frozen=True):
    """Give a message to the link of one replica. It waits for the states to be saved before it."""

    to: str
    """Directory UUID."""
    message: Message
    payload: Payload = ()


class Read(msgspec.Struct, frozen=True):
    """Read batches for a follower, then call `on_read` with the same request."""

    peer: str
    position: Position
    """They begin at its offset."""
    limit: Offset
    """No batch beyond it (exclusive)."""
    max_bytes: int
    term: LeaderEpoch
    is_filling: bool = False
    """For a replica that gets its log anew, while no commit waits for it."""


class Taken(msgspec.Struct, frozen=True):
    """A batch of a leader, `size_bytes` long, was appended and is to be stored."""

    size_bytes: int


class Cut(msgspec.Struct, frozen=True):
    """What was behind `end` in the log is gone; with `is_reset` all that was before as well."""

    end: Position
    is_reset: bool


class LetGo(msgspec.Struct, frozen=True):
    """All below `log_start` is committed here, and deleted by an entry that has not come yet."""

    log_start: Offset


class LeaderChanged(msgspec.Struct, frozen=True):
    """Who leads in `term`, as far as is known here."""

    leader: str | None
    """Directory UUID."""
    term: LeaderEpoch


class Confirmed(msgspec.Struct, frozen=True):
    """The answer to `Raft.confirm`."""

    ticket: int
    ok: bool
    """Whether this replica led after it was asked, and knows what was committed by then."""


Effect = Confirmed | SaveState | Commit | Send | Read | Taken | Cut | LetGo | LeaderChanged


class Replicator(Protocol):
    """A Raft role without threads, files or a clock. Each event returns effects in order."""

    @property
    def term(self) -> LeaderEpoch:
        """Term this replica is in."""

    @property
    def leads(self) -> bool:
        """Whether batches may be appended here, in `term`."""

    @property
    def knows_commit(self) -> bool:
        """Whether it leads and has committed its opening, so that it knows what is committed."""

    def start(self, now_ms: int) -> list[Effect]:
        """Begin, once, after recovery."""

    def on_state_saved(self, state: RaftState) -> list[Effect]:
        """`state` is durable."""

    def on_appended(self, batch: Buffer, begin: Offset) -> None:
        """The driver appended a batch of this leader, which begins at `begin`."""

    def replicate(self) -> list[Effect]:
        """Send what was appended since."""

    def on_stored(self, end: Position) -> list[Effect]:
        """The local log is stored up to `end`, as strongly as the topic's policy asks."""

    def on_read(self, request: Read, data: bytes | None, next_offset: Offset) -> list[Effect]:
        """A `Read` is done: whole batches up to `next_offset`, or none: repeat it.

        None: they are damaged. Ask again later: they may come back.
        """

    def next_deadline_ms(self) -> int | None:
        """When `on_deadline` wants to be called, monotonic milliseconds; None for never."""

    def on_deadline(self, now_ms: int) -> list[Effect]:
        """The deadline has come."""
