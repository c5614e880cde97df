"""What the replicas on this broker say to those on others, and hear of them.

Owns who is told what comes, and what travels together. Must not know sockets, what a message
leads to, or who is a member of which group. A replica's name is the UUID of its data directory.

    send      collected; at the end of the turn all rows for one broker leave as one message
    payload   (appends, resets) queued per broker in `broker.peers.raft_transport`; leaves on the
    bulk link
    arriving  row by row to the replica that has joined for its partition

Anything may be lost at any time, without a word to the sender: Raft repeats what matters.

Invariants:
    LR1 A message reaches only the replica of the partition it names, under the name of the
        directory that the registry lists for the broker it came from.
    LR2 Rows of one link arrive in the order in which they were sent, or not at all.
    LR3 What waits for one broker: the rows of one turn, and `MAX_QUEUED_BYTES` of payload. What
        waits for a link is dropped when the link ends.
    LR4 Replicas hear of peers on a turn of its own, never inside a call; whoever joins hears of
        all that are up, later only of changes.
    LR5 Nothing that arrives raises. What is dropped is counted.

Appends and resets that wait for the bulk link to one broker.

Owns their order and their bound. Must not know links, or when to send.

Invariants:
    BQ1 What waits has at most `MAX_QUEUED_BYTES` of payload, but for a lone message that is larger.
    BQ2 Messages leave in the order in which they came; several small ones travel together.
    BQ3 What is on its way out stays at the head, the same frames, until `sent`.
"""

import collections
import enum
import logging
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.links import Clock, PeerLinks
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import BrokerInfo
from ringlog.replication.messages import BadMessage, Message, Payload, Row, decode, encode_rows
from ringlog.storage.types import Buffer

_log = logging.getLogger(__name__)


MAX_QUEUED_BYTES: Final = 64 << 20

MESSAGE_BYTES: Final = 1 << 20
"""Payload that travels together; a message of a replica that has more travels alone."""

BULK_MESSAGE_ROWS: Final = 256

SMALL_FRAME_BYTES: Final = 64 << 10
"""Adjacent payload frames below this size are joined: a frame costs more than its copy."""


class BulkQueue:
    """Of one broker."""

    __slots__ = ("_head", "_head_bytes", "_head_rows", "_rows", "size_bytes")

    def __init__(self) -> None:
        self._rows: deque[tuple[Row, Payload, int]] = deque()
        self._head: list[Buffer] | None = None
        self._head_bytes = self._head_rows = 0
        self.size_bytes = 0
        """Payload that waits, the head's included."""

    def put(self, row: Row, payload: Payload) -> bool:
        """Queue a message whose payload is not empty; False: there is no room."""
        size_bytes = sum(map(len, payload))
        if self.size_bytes and self.size_bytes + size_bytes > MAX_QUEUED_BYTES:
            return False
        self.size_bytes += size_bytes
        topic_uuid, partition, _, message = row
        if len(payload) > 1:
            payload = _joined(payload)
        self._rows.append(((topic_uuid, partition, len(payload), message), payload, size_bytes))
        return True

    def head(self) -> list[Buffer] | None:
        """The frames to be sent next; None: nothing waits."""
        if self._head is None and self._rows:
            self._head = self._pack()
        return self._head

    def sent(self) -> int:
        """The link has taken the head; how many messages that were."""
        assert self._head is not None
        self._head = None
        self.size_bytes -= self._head_bytes
        return self._head_rows

    def clear(self) -> int:
        """Drop everything; how many messages that were."""
        dropped = len(self._rows) + (self._head_rows if self._head is not None else 0)
        self._rows.clear()
        self._head = None
        self.size_bytes = 0
        return dropped

    def _pack(self) -> list[Buffer]:
        rows: list[Row] = []
        payloads: list[Buffer] = []
        size_bytes = 0
        while self._rows and len(rows) < BULK_MESSAGE_ROWS:
            row, payload, row_bytes = self._rows[0]
            if rows and size_bytes + row_bytes > MESSAGE_BYTES:
                break
            self._rows.popleft()
            rows.append(row)
            payloads.extend(payload)
            size_bytes += row_bytes
        self._head_bytes, self._head_rows = size_bytes, len(rows)
        return encode_rows(rows, payloads)


def _joined(payload: Sequence[Buffer]) -> Payload:
    """The same bytes in fewer frames. A frame may hold several batches, whole ones each."""
    found: list[Buffer] = []
    small: list[Buffer] = []
    for frame in payload:
        if len(frame) < SMALL_FRAME_BYTES:
            small.append(frame)
            continue
        if small:
            found.append(b"".join(small))
            small = []
        found.append(frame)
    if small:
        found.append(b"".join(small))
    return tuple(found)


RETRY_MS = 5
"""How long a bulk link that takes no more is left alone."""

MESSAGE_ROWS = 2000
"""Rows of one message on the control link; about 100 KB."""


class Lost(enum.StrEnum):
    """Why a message of a replica was dropped."""

    NO_LINK = "no link to the broker"
    CONTROL_FULL = "the control link takes no more"
    BULK_FULL = "too much waits for the bulk link"
    LINK_ENDED = "the link ended before it was sent"
    UNLISTED = "came from a directory that the registry does not list"
    NO_REPLICA = "there is no replica of its partition here"
    BAD = "nobody who keeps the rules sends it"


class Replica(Protocol):
    """One replica on this broker."""

    def on_message(self, sender: str, message: Message, payload: Payload) -> None:
        """The replica in directory `sender` says something. May raise BadMessage."""

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """The broker that has directory `peer` can be reached, or no longer can."""


class _Peer:
    """One other broker."""

    __slots__ = ("broker_id", "bulk", "bulk_up", "directory", "is_unsent", "retry", "rows", "up")

    def __init__(self, broker_id: int) -> None:
        self.broker_id = broker_id
        self.directory = ""
        """As listed; empty: not listed."""
        self.up = False
        self.bulk_up = False
        self.rows: list[Row] = []
        self.bulk = BulkQueue()
        self.retry: Timer | None = None
        """Pending while the bulk link takes no more."""
        self.is_unsent = False
        """It is among those that the next flush looks at."""


class ReplicaLinks:
    """Of one broker; reactor thread."""

    def __init__(
        self, broker_id: int, directory_id: str, *, links: PeerLinks, shell: Clock
    ) -> None:
        """Know nobody yet; `broker_id` and `directory_id` are this broker's own."""
        self._me = broker_id
        self._directory_id = directory_id
        self._links = links
        self._call_at = shell.call_at
        self._monotonic_ms = shell.monotonic_ms
        self._peers: dict[int, _Peer] = {}
        self._by_directory: dict[str, _Peer] = {}
        self._replicas: dict[tuple[bytes, int], Replica] = {}
        self._newcomers: dict[tuple[bytes, int], Replica] = {}
        """Joined, and not yet told who is up."""
        self._told_up: set[str] = set()
        self._unsent: list[_Peer] = []
        self._tell_timer: Timer | None = None
        self._limited = LimitedLog(_log)
        self.sent = 0
        """Messages of replicas given to links, since the start."""
        self.received = 0
        self.lost: collections.Counter[Lost] = collections.Counter()
        """Messages that were dropped, by reason; a bad frame counts as one."""

    # -- what replicas ask -------------------------------------------------------------------

    def join(self, topic_uuid: bytes, partition: int, replica: Replica) -> None:
        """Hand everything about a partition to `replica`; it hears on a later turn who is up."""
        key = (topic_uuid, partition)
        assert key not in self._replicas, "a partition has one replica here"
        self._replicas[key] = replica
        self._newcomers[key] = replica
        self._tell_soon()

    def leave(self, topic_uuid: bytes, partition: int) -> None:
        """Hand it nothing more. Idempotent."""
        self._replicas.pop((topic_uuid, partition), None)
        self._newcomers.pop((topic_uuid, partition), None)

    def send(
        self, to: str, topic_uuid: bytes, partition: int, message: Message, payload: Payload = ()
    ) -> None:
        """Say something to the replica in directory `to`. It may be lost; this never waits."""
        peer = self._by_directory.get(to)
        if peer is None or not peer.up or (payload and not peer.bulk_up):
            self.lost[Lost.NO_LINK] += 1
            return
        if not payload:
            peer.rows.append((topic_uuid, partition, 0, message))
        elif not peer.bulk.put((topic_uuid, partition, 0, message), payload):
            self.lost[Lost.BULK_FULL] += 1
            return
        if not peer.is_unsent:
            peer.is_unsent = True
            if not self._unsent:
                self._call_at(self._monotonic_ms(), self._flush)
            self._unsent.append(peer)

    def is_up(self, directory: str) -> bool:
        """Whether the broker that has a directory can be reached; True for this broker's own."""
        if directory == self._directory_id:
            return True
        peer = self._by_directory.get(directory)
        return peer is not None and peer.up

    def broker_of(self, directory: str) -> int | None:
        """The broker that has a directory, as listed; None: nobody that is known."""
        if directory == self._directory_id:
            return self._me
        peer = self._by_directory.get(directory)
        return None if peer is None else peer.broker_id

    def directory_of(self, broker_id: int) -> str | None:
        """The directory that is listed of a broker; None: nobody knows it."""
        if broker_id == self._me:
            return self._directory_id
        peer = self._peers.get(broker_id)
        return None if peer is None else peer.directory or None

    # -- what the registry says --------------------------------------------------------------

    def set_brokers(self, brokers: Sequence[BrokerInfo]) -> None:
        """Know who has which directory. Whoever is not listed is neither heard nor told."""
        listed: dict[str, int] = {}
        for info in sorted(brokers, key=lambda info: info.broker_id):
            mine = info.broker_id == self._me or info.directory_id == self._directory_id
            if info.directory_id and not mine:
                # A copied directory is listed twice for a moment: one of them speaks for it.
                listed.setdefault(info.directory_id, info.broker_id)
        directories = {broker_id: directory for directory, broker_id in listed.items()}
        for broker_id in directories:
            self._peer(broker_id)
        self._by_directory.clear()
        for broker_id, peer in list(self._peers.items()):
            directory = directories.get(broker_id, "")
            if directory != peer.directory:
                # What waits is meant for a replica that is not there any more.
                self._drop_rows(peer)
                self._drop_bulk(peer)
                peer.directory = directory
            if directory:
                self._by_directory[directory] = peer
            self._forget_unlisted(peer)
        self._tell_soon()

    # -- what the links say (`broker.runtime.links.ReplicaEvents`)
    # -----------------------------------

    def on_up(self, broker_id: int) -> None:
        """The control link is up: the broker can be reached."""
        self._peer(broker_id).up = True
        self._tell_soon()

    def on_down(self, broker_id: int) -> None:
        """The control link is no more."""
        peer = self._peer(broker_id)
        peer.up = False
        self._drop_rows(peer)
        self._forget_unlisted(peer)
        self._tell_soon()

    def on_bulk_up(self, broker_id: int) -> None:
        """The bulk link takes payload from now on."""
        self._peer(broker_id).bulk_up = True

    def on_bulk_down(self, broker_id: int) -> None:
        """The bulk link is no more; appends are dropped until there is another."""
        peer = self._peer(broker_id)
        peer.bulk_up = False
        self._drop_bulk(peer)
        self._forget_unlisted(peer)

    def on_frames(self, broker_id: int, directory_id: str, frames: Sequence[Buffer]) -> None:
        """A message of a broker that is proven to be who it says, in that data directory."""
        peer = self._peers.get(broker_id)
        if peer is None or not directory_id or peer.directory != directory_id:
            self.lost[Lost.UNLISTED] += 1
            return
        try:
            messages = decode(frames)
        except BadMessage as bad:
            self._bad(broker_id, bad)
            return
        self.received += len(messages)
        replicas = self._replicas
        for addressed in messages:
            replica = replicas.get((addressed.topic_uuid, addressed.partition))
            if replica is None:
                self.lost[Lost.NO_REPLICA] += 1
                continue
            try:
                replica.on_message(directory_id, addressed.message, addressed.payload)
            except BadMessage as bad:
                self._bad(broker_id, bad)

    # -- inside: sending ---------------------------------------------------------------------

    def _flush(self) -> None:
        """The turn is over: what was said in it leaves."""
        unsent, self._unsent = self._unsent, []
        for peer in unsent:
            peer.is_unsent = False
            self._flush_rows(peer)
            if peer.retry is None:
                self._flush_bulk(peer)

    def _flush_rows(self, peer: _Peer) -> None:
        rows, peer.rows = peer.rows, []
        for begin in range(0, len(rows), MESSAGE_ROWS):
            some = rows[begin : begin + MESSAGE_ROWS]
            if not self._links.send(peer.broker_id, encode_rows(some)):
                self.lost[Lost.CONTROL_FULL] += len(rows) - begin
                return
            self.sent += len(some)

    def _flush_bulk(self, peer: _Peer) -> None:
        peer.retry = None
        bulk = peer.bulk
        while (frames := bulk.head()) is not None:
            if not self._links.send_bulk(peer.broker_id, frames):
                due_ms = self._monotonic_ms() + RETRY_MS
                peer.retry = self._call_at(due_ms, partial(self._flush_bulk, peer))
                return
            self.sent += bulk.sent()

    def _drop_rows(self, peer: _Peer) -> None:
        if peer.rows:
            self.lost[Lost.LINK_ENDED] += len(peer.rows)
            peer.rows.clear()

    def _drop_bulk(self, peer: _Peer) -> None:
        if dropped := peer.bulk.clear():
            self.lost[Lost.LINK_ENDED] += dropped
        if peer.retry is not None:
            peer.retry.cancel()
            peer.retry = None

    # -- inside: who is up -------------------------------------------------------------------

    def _peer(self, broker_id: int) -> _Peer:
        peer = self._peers.get(broker_id)
        if peer is None:
            peer = self._peers[broker_id] = _Peer(broker_id)
        return peer

    def _forget_unlisted(self, peer: _Peer) -> None:
        if not (peer.directory or peer.up or peer.bulk_up):
            self._peers.pop(peer.broker_id, None)

    def _tell_soon(self) -> None:
        if self._tell_timer is None:
            self._tell_timer = self._call_at(self._monotonic_ms(), self._tell)

    def _tell(self) -> None:
        self._tell_timer = None
        up = {directory for directory, peer in self._by_directory.items() if peer.up}
        gone, come = sorted(self._told_up - up), sorted(up - self._told_up)
        newcomers, self._newcomers = self._newcomers, {}
        self._told_up = up
        # Whoever was here before hears only of changes: thousands join one after another.
        listeners = self._replicas if gone or come else newcomers
        for key, replica in list(listeners.items()):
            is_new = newcomers.get(key) is replica
            news = [] if is_new else [(peer, False) for peer in gone]
            news += [(peer, True) for peer in (sorted(up) if is_new else come)]
            for peer, is_up in news:
                # Whoever was told before may have closed it.
                if self._replicas.get(key) is replica:
                    replica.on_peer(peer, is_up=is_up)

    def _bad(self, broker_id: int, bad: BadMessage) -> None:
        self.lost[Lost.BAD] += 1
        self._limited.log(
            "bad messages of replicas", logging.WARNING, self._monotonic_ms(),
            "ignored a message of a replica on broker %d: %s", broker_id, bad,
        )  # fmt: skip
