"""The interface between the Raft state machine and its driver.

`Raft` does no I/O. Each of its event handlers returns a list of effects, like `Ready` in etcd's
raft library. The driver must execute them in order. It may delay an effect but never reject one,
because the state machine has already acted on the decision.
"""

from typing import Protocol

import msgspec

from ringlog.replication.messages import Message, Payload
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position


class SaveState(msgspec.Struct, frozen=True):
    """Make `state` durable, then call `on_state_saved`. Only later `Send` effects wait for it."""

    state: RaftState


class Commit(msgspec.Struct, frozen=True):
    """Advance the commit position to `position` (exclusive)."""

    position: Position


class Send(msgspec.Struct, frozen=True):
    """Send a message to one replica, after all earlier `SaveState` effects are durable."""

    to: str
    """Directory UUID of the recipient."""
    message: Message
    payload: Payload = ()


class Read(msgspec.Struct, frozen=True):
    """Read batches from disk for a follower, then pass this request to `on_read`."""

    peer: str
    position: Position
    """Position of the first batch to read."""
    limit: Offset
    """Offset at which to stop reading (exclusive)."""
    max_bytes: int
    term: LeaderEpoch
    is_filling: bool = False
    """Whether this is a low-priority read for a rebuilding replica that no commit depends on."""


class BatchReceived(msgspec.Struct, frozen=True):
    """A batch of `size_bytes` from the leader was appended and has yet to be stored."""

    size_bytes: int


class Truncated(msgspec.Struct, frozen=True):
    """Entries after `end` were removed. With `is_reset`, the entries before it were too."""

    end: Position
    is_reset: bool


class AdvanceLogStart(msgspec.Struct, frozen=True):
    """Move the log start offset before the control entry for that move has arrived.

    All records below `log_start` are committed on this replica and deleted on the leader.
    """

    log_start: Offset


class LeaderChanged(msgspec.Struct, frozen=True):
    """The known leader of `term` has changed, or a sole voter leads on in a new term."""

    leader: str | None
    """Directory UUID of the leader, or None if no leader is known."""
    term: LeaderEpoch


class Confirmed(msgspec.Struct, frozen=True):
    """The result of a `Raft.confirm` call."""

    ticket: int
    ok: bool
    """Whether this replica was still leader after the call, with a current commit position."""


Effect = (
    Confirmed
    | SaveState
    | Commit
    | Send
    | Read
    | BatchReceived
    | Truncated
    | AdvanceLogStart
    | LeaderChanged
)


class Replicator(Protocol):
    """A Raft state machine without I/O or a clock. Event handlers return ordered effects."""

    @property
    def term(self) -> LeaderEpoch:
        """The current Raft term."""

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader and accepts new batches."""

    @property
    def knows_commit(self) -> bool:
        """Whether this replica is the leader and has committed its term-start entry.

        Only then is its commit position known to be up to date.
        """

    def start(self, now_ms: int) -> list[Effect]:
        """Start the state machine. Call this once, after log recovery."""

    def on_state_saved(self, state: RaftState) -> list[Effect]:
        """Handle the completion of a `SaveState` effect."""

    def before_append(self) -> list[Effect]:
        """Prepare for an entry that the driver is about to append on the leader."""

    def on_appended(self, batch: Buffer, begin: Offset) -> None:
        """Record a batch that the driver appended at offset `begin` on the leader."""

    def replicate(self) -> list[Effect]:
        """Send newly appended entries to the followers."""

    def on_stored(self, end: Position) -> list[Effect]:
        """Note that the local log is stored up to `end`, as `flush.policy` requires."""

    def on_read(self, request: Read, data: bytes | None, next_offset: Offset) -> list[Effect]:
        """Handle the completion of a `Read` effect.

        `data` holds whole batches up to `next_offset`. If it is empty, the read should be repeated.
        If it is None, the batches are damaged and should be read again later, when they may have
        been repaired.
        """

    def next_deadline_ms(self) -> int | None:
        """Return when `on_deadline` is next due, in monotonic milliseconds, or None if never."""

    def on_deadline(self, now_ms: int) -> list[Effect]:
        """Handle the expiry of the election or heartbeat timer."""
