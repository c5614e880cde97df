"""Wire messages for transactions (KIP-98 and KIP-447).

- The coordinator of a transactional id is the leader of partition `crc32(id) % 16` of `__groups`.
  Its producer ids, modulo 16, are that partition's number.
- A transaction opens with its first transactional batch or HoldAcks request. The partition's leader
  or the group's coordinator first joins the transaction, and so becomes a *participant*.
- A native producer gets a new epoch with every End, so a delayed request cannot affect its next
  transaction. Its sequence numbers begin at 0 in each epoch.
"""

import re
import zlib

import msgspec

from ringlog.client.protocol.struct import Int64, Message

MAX_TIMEOUT_MS = 900_000
"""The longest transaction timeout."""

MAX_PAUSE_MS = 2_000
"""The longest time for which a backup delays commits."""

MAX_PARTICIPANTS = 10_000
"""The most partitions and groups in one transaction."""

EMPTY, OPEN = "empty", "open"
COMMITTING, ABORTING, COMMITTED, ABORTED = "committing", "aborting", "committed", "aborted"
UNFINISHED = frozenset({OPEN, COMMITTING, ABORTING})
"""The states in which a transaction has participants, and can hold up readers."""

BLOCKED_HINT = (
    "it ends at its timeout at the latest; see ringlog transaction list, and end it now with "
    "ringlog transaction abort"
)
"""What to do about a transaction that holds up readers."""

_OUTPUT_ID = re.compile(r"(.+)\.__output-[0-9]{1,5}")
_MAX_GROUP_IN_ID = 234


def output_id(group_id: str, position: int) -> str:
    """Return the transactional id for the `output` of a group's member."""
    if len(group_id) > _MAX_GROUP_IN_ID:
        group_id = f"{group_id[: _MAX_GROUP_IN_ID - 9]}-{zlib.crc32(group_id.encode()):08x}"
    return f"{group_id}.__output-{position}"


def group_of_id(transactional_id: str) -> str:
    """Return the group whose readers may use a transactional id."""
    found = _OUTPUT_ID.fullmatch(transactional_id)
    return transactional_id if found is None else found[1]


class InitTransactionsRequest(Message):
    """Take over a transactional id: fence its producer, and finish or abort its transaction."""

    transactional_id: str
    timeout_ms: Int64
    """How long each transaction may stay open."""
    instance: bytes
    """16 random bytes, which make retries idempotent. Empty for a Kafka client."""
    producer: tuple[Int64, Int64] | None = None
    """The id and epoch of a producer that wants a new epoch, unless it has been fenced."""


class InitTransactionsResponse(Message):
    """The id and epoch for the first transaction."""

    producer_id: Int64
    producer_epoch: Int64


class HeldRecords(Message):
    """The records of one partition that a transaction acks."""

    topic_uuid: bytes
    partition: Int64
    records: list[tuple[Int64, Int64, Int64]]
    """(start, end, attempt) of ranges that have a delivered record at every offset."""
    read: tuple[tuple[Int64, Int64], ...] = ()
    """As in `SettlePartition`."""


class HoldAcksRequest(Message):
    """Ack records if the transaction commits. Sent to the group's coordinator. Idempotent.

    Nothing is held unless all records are unfinished, in flight at this member, and not held by
    another transaction. A held record is not redelivered, and a failure of it is refused with BUSY.
    """

    group_id: str
    member_id: str
    member_epoch: Int64
    producer_id: Int64
    producer_epoch: Int64
    partitions: list[HeldRecords]


class EndTransactionRequest(Message):
    """Commit or abort. A repeated request gets the same response.

    All sends and HoldAcks requests must have succeeded before a commit. The response waits
    briefly until all participants have the outcome.
    """

    transactional_id: str
    producer_id: Int64
    producer_epoch: Int64
    commit: bool


class EndTransactionResponse(Message):
    """The final outcome, and the id and epoch for the next transaction."""

    committed: bool
    """False also if a commit came after the timeout or an AbortTransaction request."""
    producer_id: Int64
    producer_epoch: Int64


class ListTransactionsRequest(Message):
    """List the transactional ids in one partition of `__groups`."""

    partition: Int64
    only_unfinished: bool = False
    transactional_id: str | None = None
    """If set, list only this one."""


class TransactionDescription(Message):
    """A transactional id and its latest transaction."""

    transactional_id: str
    state: str
    """`empty`, `open`, `committing`, `aborting`, `committed` or `aborted`."""
    producer_id: Int64
    producer_epoch: Int64
    timeout_ms: Int64
    began_ms: Int64
    """The Unix time at which an unfinished transaction began, or -1."""
    age_ms: Int64
    """The time since then, or 0."""
    partitions: list[tuple[str, Int64]]
    groups: list[str]


class ListTransactionsResponse(Message):
    """The transactional ids, sorted."""

    transactions: list[TransactionDescription]


class AbortTransactionRequest(Message):
    """Abort an id's open transaction, as if it had timed out."""

    transactional_id: str
    began_ms: Int64 | None = None
    """If set, abort only the transaction that began at this time."""


class AbortTransactionResponse(Message):
    """`was_open` is false if there was no transaction, or its outcome had been decided."""

    was_open: bool


# -- Between brokers -------------------------------------------------------------------------


class Participant(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A partition, or a group if `partition` is -1."""

    name: str
    topic_uuid: bytes = b""
    partition: Int64 = -1


class JoinTransactionRequest(Message):
    """Make sure that partitions or a group will get the outcome of a producer's transaction.

    A Kafka client must have added them. Sent by brokers only.
    """

    producer_id: Int64
    producer_epoch: Int64
    user: str
    participants: list[Participant]


class CheckTransactionRequest(Message):
    """Ask for the producer's unfinished transaction that has this participant. Brokers only."""

    producer_id: Int64
    participant: Participant
    has_written: bool = False
    """Whether the producer has sent records to the participant since it last asked."""


class TransactionStatus(Message):
    """A transaction, as its current coordinator has stored it."""

    state: str
    """`open`, `committing` or `aborting`, or `empty` if there is no such transaction."""
    number: Int64 = -1
    transactional_id: str = ""
    idle_ms: Int64 = -1
    """The time since any participant last reported records, or -1 if that is unknown."""


class WriteMarkerRequest(Message):
    """Give a participant the outcome of a transaction. Sent by brokers only. Idempotent."""

    producer_id: Int64
    number: Int64
    commit: bool
    participant: Participant


class PauseCommitsRequest(Message):
    """Delay the commits of one `__groups` partition for a backup. Sent by brokers only.

    The response waits until the commits that are already decided have all their markers.
    """

    partition: Int64
    token: Int64
    """Identifies the pause."""
    duration_ms: Int64
    """The pause ends by itself after this time. 0 ends it now."""


class PauseCommitsResponse(Message):
    """The state of a pause."""

    has_held: bool
    """Whether this coordinator began the pause, and has decided no commit since."""
    committing: str
    """A transactional id whose commit still lacks markers, or empty."""
