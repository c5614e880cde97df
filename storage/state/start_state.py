"""The `start-state` file: a snapshot of a partition's state at the base of its retained log.

It plays the role of the snapshot in section 7 of the Raft paper, and a leader sends it to reset a
replica. A replica without this file is *blank*: it rejects appends until it is reset.

The term, membership and producer state are those at the base, not the latest ones. The base is
always a batch boundary. The log start is at or above the base and may lie inside a batch.

A log that may have offsets without records has format 2, which adds the compaction state. One
that may have transactions has format 3, in which `producers.transactions` is set. It is empty,
because every transaction below the log start has ended. Every other log keeps format 1.

Releases before 0.12.0 stored no `deleted_ms`. A missing value is estimated.
"""

import msgspec
from msgspec import UNSET, UnsetType

from ringlog.storage.errors import DamagedState
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import load_state, write_state
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.state.producer_state import TableSnapshot
from ringlog.storage.state.transaction_state import TransactionState
from ringlog.storage.types import NO_TIMESTAMP, LeaderEpoch, Offset, Position

START_STATE_NAME = "start-state"
START_STATE_FORMAT = 3
"""The newest format."""


class StartState(msgspec.Struct, frozen=True, kw_only=True):
    """The state at the base of a log. A log start move or a reset replaces it."""

    base_offset: Offset = Offset(0)
    """Base offset of the first retained segment."""
    base_own: int = 0
    """Number of control entries below `base_offset`. Those at that offset remain in `raft-log`."""
    term_before: LeaderEpoch = LeaderEpoch(0)
    """Term of the entry that ends at the base, or 0 if there is none."""
    configuration: tuple[str, ...] = ()
    """Sorted directory UUIDs of the voters at the base."""
    learners: tuple[str, ...] = ()
    """Sorted directory UUIDs of the learners at the base."""
    generation: int = 0
    """Generation of the replica assignment that requested this membership."""
    producers: TableSnapshot = TableSnapshot()
    """The producer state at the base. It may lack what the log's later batches displace."""
    log_start: Offset = Offset(0)
    """First readable offset."""
    reset_under_way: bool = False
    """True during a reset, when files of the previous log may still need to be removed."""
    compaction: CompactionState | UnsetType = UNSET
    """The replica's compaction progress. Set only if the log may have gaps."""
    deleted_ms: int | UnsetType = UNSET
    """The newest timestamp below the base. Unset if nothing is deleted, or if it is not known."""
    was_emptied: bool | UnsetType = UNSET
    """Set if the log had no record left when its base moved here."""

    @property
    def base(self) -> Position:
        """The log position of the base."""
        return Position(self.base_offset, self.base_own)

    @property
    def known_deleted_ms(self) -> int:
        """The value of `deleted_ms`, or `NO_TIMESTAMP` if it is unset."""
        return NO_TIMESTAMP if self.deleted_ms is UNSET else self.deleted_ms

    def expanded(self) -> StartState:
        """Return the form to store or send."""
        return msgspec.structs.replace(self, producers=self.producers.expanded())

    def compressed(self) -> StartState:
        """Return the form to keep in memory, since the producers at the base are rarely read."""
        return msgspec.structs.replace(self, producers=self.producers.compressed())


def allow_gaps(state: StartState) -> StartState:
    """Return `state` in format 2. It must be saved before a batch with gaps is written."""
    return msgspec.structs.replace(state, compaction=state.compaction or CompactionState())


def allow_transactions(state: StartState) -> StartState:
    """Return `state` in format 3. It must be saved before a transactional batch is written."""
    producers = msgspec.structs.replace(state.producers, transactions=TransactionState())
    return msgspec.structs.replace(state, producers=producers)


def _format_of(state: StartState) -> int:
    return 3 if state.producers.transactions else 2 if state.compaction else 1


def save_start_state(
    directory: Directory, state: StartState, *, seed: int = 0, sync_names: bool = True
) -> None:
    """Replace `start-state`. See `write_state` for the arguments and errors."""
    assert 0 <= state.base_offset <= state.log_start, (
        f"invalid base {state.base_offset} for log start {state.log_start}"
    )
    write_state(
        directory,
        START_STATE_NAME,
        state.expanded(),
        format=_format_of(state),
        seed=seed,
        sync_names=sync_names,
    )


def load_start_state(
    directory: Directory, *, seed: int = 0, repair: bool = False
) -> StartState | None:
    """Read `start-state`, or return None if the replica is blank.

    With `repair`, rewrite the file if one copy is damaged.

    Raises:
        DamagedState: Both copies are corrupt, or the fields are inconsistent.
    """
    if not directory.exists(START_STATE_NAME):
        return None
    state, _format, has_damaged_copy = load_state(
        directory, START_STATE_NAME, StartState, format=START_STATE_FORMAT, seed=seed
    )
    if not 0 <= state.base_offset <= state.log_start or min(state.base_own, state.term_before) < 0:
        raise DamagedState(
            f"base ({state.base_offset}, {state.base_own}), term {state.term_before} and log "
            f"start {state.log_start} contradict one another",
            path=f"{directory.path}/{START_STATE_NAME}",
            hint="the file was edited; restore it, or let the leader reset this replica",
        )
    if repair and has_damaged_copy:
        save_start_state(directory, state, seed=seed)
    return state.compressed()
