"""Gossip between brokers: which replicas each broker holds and which partitions it leads.

Each broker connects to every other broker. It sends only on its outgoing links and receives only on
incoming connections (see `broker.runtime.links`). Raft messages also pass through this module,
which identifies their sender and forwards them to the Raft transport.

- When a link comes up, the broker sends a Hello and then all its replica states, in a numbered
  series of messages called a round. Later changes follow immediately.
- Every `digest_interval_ms`, it sends a digest of its states. A receiver asks for a new round if
  the digest differs, a message is missing, or the sender has been silent for too long. The states
  therefore converge within a few intervals after any loss, duplication or reordering.
- When a link goes down, that broker's states are kept, but `is_connected` returns False.
- A new link has `CONNECT_MS` to come up before `link` calls it broken.
- When a broker leaves the registry, its links are closed and its states are dropped.

An incoming connection is trusted only after a Hello from this cluster, and can only change the
states of the broker that the Hello names. Each message is checked against the current registry, so
a broker that registers after connecting is accepted from then on. Invalid messages never raise;
they are counted and logged.

Messages are accepted from one incarnation (boot ID) of each broker, normally the registered one.
The registry can be stale while ZooKeeper is down, so a new incarnation with the registered data
directory takes over when it sends a Hello. An earlier incarnation can only return if the registry
lists it or the current one has gone silent.
"""

import collections
import enum
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from ringlog.broker.peers.messages import (
    Announce,
    Digest,
    Hello,
    Message,
    Refusal,
    RefusedMessage,
    Resend,
    Wish,
    decode,
    encode,
)
from ringlog.broker.peers.replica_states import (
    Key,
    Leader,
    ReplicaState,
    ReplicaStateSet,
    ReplicaStateTable,
    ReplicaStatus,
    announced,
)
from ringlog.broker.peers.sequencing import FlushResult, Inbox, Outbox
from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.links import Clock, PeerLinks, ReplicaEvents
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import BrokerInfo
from ringlog.storage.types import Buffer

_log = logging.getLogger(__name__)


RETRY_MS: Final = 20
"""Delay before retrying a send on a full link."""


class PeerHandshake:
    """Tracks the Hello on both links to one broker, so that no Raft message precedes it.

    The Raft transport is told that a link is up only after the Hello has been sent on it, and that
    it is down only if it was told that it was up. The bulk link carries nothing but Hellos and Raft
    messages.
    """

    __slots__ = (
        "_broker_id",
        "_bulk_hello_repeated",
        "_bulk_hello_sent",
        "_bulk_up",
        "_clock",
        "_hello",
        "_hello_sent",
        "_links",
        "_replicas",
    )  # fmt: skip

    def __init__(
        self,
        broker_id: int,
        hello: bytes,
        *,
        links: PeerLinks,
        replicas: ReplicaEvents,
        clock: Clock,
    ) -> None:
        """Start with both links down. `hello` is the encoded Hello for the bulk link."""
        self._broker_id = broker_id
        self._hello = hello
        self._links = links
        self._replicas = replicas
        self._clock = clock
        self._hello_sent = self._bulk_up = self._bulk_hello_sent = self._bulk_hello_repeated = False

    def on_hello_sent(self) -> None:
        """Record that a Hello was sent on the control link. Idempotent."""
        if not self._hello_sent:
            self._hello_sent = True
            self._replicas.on_up(self._broker_id)

    def on_down(self) -> None:
        """Record that the control link is down. Idempotent."""
        if self._hello_sent:
            self._hello_sent = False
            self._replicas.on_down(self._broker_id)

    def on_bulk_up(self) -> None:
        """Record that the bulk link has connected, and send the Hello on it."""
        self._bulk_up = True
        self._send_bulk_hello()

    def on_bulk_down(self) -> None:
        """Record that the bulk link is down. Idempotent."""
        self._bulk_up = self._bulk_hello_repeated = False
        if self._bulk_hello_sent:
            self._bulk_hello_sent = False
            self._replicas.on_bulk_down(self._broker_id)

    def on_hello_received(self) -> None:
        """Repeat the Hello on the bulk link, once, after the other broker has sent its own.

        The other broker rejects our first Hello if it has not yet seen us in the registry, and
        would later close an idle bulk link as unidentified. Its own Hello shows that it knows us
        now.
        """
        if self._bulk_hello_sent and not self._bulk_hello_repeated:
            self._bulk_hello_repeated = self._links.send_bulk(self._broker_id, (self._hello,))

    def _send_bulk_hello(self) -> None:
        if not self._bulk_up or self._bulk_hello_sent:
            return
        if self._links.send_bulk(self._broker_id, (self._hello,)):
            self._bulk_hello_sent = True
            self._replicas.on_bulk_up(self._broker_id)
        else:
            self._clock.call_at(self._clock.monotonic_ms() + RETRY_MS, self._send_bulk_hello)


MAX_CONNECTIONS = 512

MAX_INCARNATIONS = 8


class Incarnations:
    """The recent boot IDs of one broker, with the current one last."""

    __slots__ = ("_boot_ids",)

    def __init__(self) -> None:
        self._boot_ids: collections.deque[str] = collections.deque(maxlen=MAX_INCARNATIONS)

    @property
    def current(self) -> str:
        """The boot ID whose messages are accepted, or "" before the first message."""
        return self._boot_ids[-1] if self._boot_ids else ""

    def take_over(self, hello: Hello, info: BrokerInfo, *, is_hello: bool, silent: bool) -> bool:
        """Make the boot ID in `hello` the current one. Return False if it already was.

        Args:
            hello: The Hello of the connection that the message arrived on.
            info: The broker's registry entry.
            is_hello: True if the message is the Hello itself.
            silent: True if the current incarnation has been silent for too long.

        Raises:
            RefusedMessage: The sender has been replaced by another incarnation.
        """
        boot_id = hello.boot_id
        if boot_id == self.current:
            return False
        new = is_hello and boot_id not in self._boot_ids
        if self._boot_ids and not (new or silent or boot_id == info.boot_id):
            raise RefusedMessage(
                Refusal.OTHER_BOOT, "another process has taken over this broker ID"
            )
        if boot_id in self._boot_ids:
            self._boot_ids.remove(boot_id)
        self._boot_ids.append(boot_id)
        return True


class Senders:
    """The Hello of each incoming connection, for the `MAX_CONNECTIONS` most recently active."""

    def __init__(self, cluster_id: str, broker_id: int) -> None:
        """`cluster_id` and `broker_id` are those of this broker."""
        self._cluster_id = cluster_id
        self._broker_id = broker_id
        self._hellos: collections.OrderedDict[bytes, Hello] = collections.OrderedDict()

    def identify(self, connection: bytes, message: Message | None) -> Hello:
        """Return the Hello that identifies the sender of `message`, which is None for Raft traffic.

        Raises:
            RefusedMessage: The connection has not sent a valid Hello.
        """
        if isinstance(message, Hello):
            # A new Hello cancels the connection's previous identity, even if it is rejected.
            self._hellos.pop(connection, None)
            self._check(message)
            self._hellos[connection] = message
            if len(self._hellos) > MAX_CONNECTIONS:
                self._hellos.popitem(last=False)
        hello = self._hellos.get(connection)
        if hello is None:
            raise RefusedMessage(Refusal.BEFORE_HELLO, "the sender has not identified itself")
        self._hellos.move_to_end(connection)
        return hello

    def describe(self, connection: bytes) -> str:
        """Describe a connection's sender for a log line, as in "from broker 2"."""
        hello = self._hellos.get(connection)
        return "from an unknown sender" if hello is None else f"from broker {hello.broker_id}"

    def _check(self, hello: Hello) -> None:
        if hello.cluster_id != self._cluster_id:
            raise RefusedMessage(
                Refusal.OTHER_CLUSTER,
                f"broker {hello.broker_id} of another cluster connected to this broker",
            )
        if hello.broker_id == self._broker_id:
            raise RefusedMessage(
                Refusal.OWN_ID,
                f"another broker also has ID {hello.broker_id}, or this broker connected to itself",
            )


def check_directory(hello: Hello, info: BrokerInfo) -> None:
    """Raise RefusedMessage if the Hello names a different data directory than the registry."""
    if info.directory_id and hello.directory_id != info.directory_id:
        raise RefusedMessage(
            Refusal.OTHER_DIRECTORY, f"is broker ID {hello.broker_id} in use twice?"
        )


ROUND_PAUSE_MS = 200
"""Minimum time between two rounds to the same broker, however often it requests one."""

RESEND_AFTER_INTERVALS = 2
SILENT_INTERVALS = 3
"""Digest intervals of silence after which a broker no longer counts as connected."""

CONNECT_MS = 5_000
"""The time that a link gets to come up, after either of its brokers has started."""

HANDOVER_MS = 5_000
"""The time that a partition gets to elect a leader, after the last one has stepped down."""

RAFT_FIRST_BYTE = b"\x92"
"""First byte of Raft traffic: a MessagePack array of two items, where gossip has three."""


class Link(enum.Enum):
    """The state of the link to another broker."""

    CONNECTING = enum.auto()
    """It is new, and has not been up yet. Nothing suggests that the broker is unreachable."""
    UP = enum.auto()
    BROKEN = enum.auto()
    """It went down or silent, or did not come up within `CONNECT_MS`."""


class PeerIdentity(msgspec.Struct, frozen=True):
    """The identity that this broker sends in its Hello."""

    cluster_id: str
    broker_id: int
    boot_id: str
    directory_id: str
    software_version: str = ""


class _Peer:
    """The gossip state for one other registered broker."""

    __slots__ = (
        "connect_timer",
        "handshake",
        "heard_ms",
        "inbox",
        "incarnations",
        "info",
        "outbox",
        "round_ms",
        "round_timer",
        "up",
    )  # fmt: skip

    def __init__(
        self,
        info: BrokerInfo,
        handshake: PeerHandshake,
        inbox: Inbox,
        outbox: Outbox,
        now_ms: int,
    ) -> None:
        self.info = info
        self.handshake = handshake
        self.inbox = inbox
        self.outbox = outbox
        self.up = False
        self.heard_ms = now_ms
        self.round_ms = now_ms
        self.round_timer: Timer | None = None
        self.connect_timer: Timer | None = None
        """Set while the link is `Link.CONNECTING`."""
        self.incarnations = Incarnations()

    def end_connecting(self) -> None:
        """From now on, the link is broken whenever it is not up."""
        if self.connect_timer is not None:
            self.connect_timer.cancel()
            self.connect_timer = None


class Gossip:
    """Exchanges replica states with the other brokers. Reactor thread only."""

    def __init__(
        self,
        me: PeerIdentity,
        *,
        links: PeerLinks,
        replicas: ReplicaEvents,
        shell: Clock,
        digest_interval_ms: int,
        on_change: Callable[[], None],
        on_topics_requested: Callable[[Sequence[str]], None],
    ) -> None:
        """Start with no peers.

        `replicas` is the Raft transport, which receives link events and Raft messages.

        `on_change` is called when the replica states, registry version or connection status of any
        broker have changed, including this one. `on_topics_requested` is called with the names of
        topics that a broker asks this one to create automatically. Both run from a timer, never
        inside a method call.
        """
        self._me = me
        self._hello = Hello(
            me.cluster_id, me.broker_id, me.boot_id, me.directory_id, me.software_version
        )
        self._links = links
        self._replicas = replicas
        self._clock = shell
        self._call_at = shell.call_at
        self._monotonic_ms = shell.monotonic_ms
        self._interval_ms = digest_interval_ms
        self._on_change = on_change
        self._on_topics_requested = on_topics_requested
        self._table = ReplicaStateTable()
        self._table.on_step_down = self._note_step_down
        self._stepped_down_ms: dict[Key, int] = {}
        self._own = ReplicaStateSet()
        self._table.replace(me.broker_id, self._own)
        self._peers: dict[int, _Peer] = {}
        self._senders = Senders(me.cluster_id, me.broker_id)
        self._rounds = 0
        self._version = -1
        self._limited = LimitedLog(_log)
        self._flush_timer: Timer | None = None
        self._flush_at_ms = 0
        self._change_timer: Timer | None = None
        self._closed = False
        self.refused: collections.Counter[Refusal] = collections.Counter()
        """The number of rejected messages since startup, by reason."""
        self._tick_timer = self._call_at(self._monotonic_ms() + digest_interval_ms, self._tick)

    # -- updates from the core ---------------------------------------------------------------

    def set_peers(self, brokers: Sequence[BrokerInfo]) -> None:
        """Connect to the given brokers and forget all others.

        This broker itself and brokers without a `peer_endpoint` are skipped.
        """
        if self._closed:
            return
        wanted = {
            info.broker_id: info
            for info in brokers
            if info.peer_endpoint and info.broker_id != self._me.broker_id
        }
        for broker_id in self._peers.keys() - wanted.keys():
            self._remove(broker_id)
        for broker_id, info in wanted.items():
            peer = self._peers.get(broker_id)
            if peer is None:
                self._add(info)
                continue
            moved = peer.info.peer_endpoint != info.peer_endpoint
            restarted = peer.info.boot_id != info.boot_id
            peer.info = info
            if moved:
                self._links.disconnect(broker_id)
                self._mark_down(peer)
                peer.handshake.on_bulk_down()
                self._links.connect(broker_id, info.peer_endpoint)
            if (moved or restarted) and not self.is_connected(broker_id):
                self._begin_connecting(peer)

    def set_state(self, state: ReplicaState) -> None:
        """Set and announce this broker's state for a partition."""
        state = announced(state)
        if self._table.put(self._me.broker_id, state):
            self._broadcast_change(state.key)

    def remove_state(self, topic_uuid: bytes, partition: int) -> None:
        """Remove this broker's state for a partition, and announce the removal."""
        key = (topic_uuid, partition)
        if self._table.drop(self._me.broker_id, key):
            self._broadcast_change(key)

    def set_registry_version(self, version: int) -> None:
        """Announce the registry version that this broker has applied."""
        if version != self._version:
            self._version = version
            self._flush_soon()
            self._schedule_on_change()

    def on_relayed_states(self, broker_id: int, encoded: bytes) -> None:
        """Replace the states of a disconnected broker with a list that came through a relay.

        The list may be older than gossip that has arrived meanwhile. That cannot last, because the
        broker counts as connected again only after a new round or a matching digest.
        """
        if broker_id not in self._peers or self.is_connected(broker_id):
            return
        try:
            states = msgspec.msgpack.decode(encoded, type=list[ReplicaState])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._refuse(b"", RefusedMessage(Refusal.MALFORMED, str(error)))
            return
        if self._table.replace(broker_id, ReplicaStateSet(states)):
            self._schedule_on_change()

    def request_topics(self, broker_id: int, names: Sequence[str]) -> bool:
        """Ask a broker, possibly this one, to create topics. Return False if that is not possible.

        The request can be lost, so repeat it while the topics are missing.
        """
        if self._closed:
            return False
        if broker_id == self._me.broker_id:
            self._soon(lambda: self._on_topics_requested(list(names)))
            return True
        peer = self._peers.get(broker_id)
        if peer is None or not peer.up or not peer.outbox.request_topics(names):
            return False
        self._flush_soon()
        return True

    def close(self) -> None:
        """Stop gossip and its callbacks. The links stay open and still carry Raft messages."""
        self._closed = True
        for timer in (self._tick_timer, self._flush_timer, self._change_timer):
            if timer is not None:
                timer.cancel()
        for peer in self._peers.values():
            peer.end_connecting()

    # -- queries from the core ---------------------------------------------------------------

    def is_connected(self, broker_id: int) -> bool:
        """Return True if a broker's replica states are up to date. Always True for this broker.

        That requires a control link that is up, a full round or a matching digest received since it
        came up, and a message within the last `SILENT_INTERVALS`.
        """
        if broker_id == self._me.broker_id:
            return True
        peer = self._peers.get(broker_id)
        return peer is not None and peer.up and peer.inbox.confirmed

    def link(self, broker: BrokerInfo) -> Link:
        """Return the state of the link to a registered broker."""
        if self.is_connected(broker.broker_id):
            return Link.UP
        peer = self._peers.get(broker.broker_id)
        if peer is None:
            # The registry changes on another thread, so the caller can be ahead of `set_peers`.
            return Link.CONNECTING if broker.peer_endpoint else Link.BROKEN
        return Link.BROKEN if peer.connect_timer is None else Link.CONNECTING

    def states_of(self, topic_uuid: bytes) -> Mapping[int, Mapping[int, ReplicaState]]:
        """Return a live view of a topic's replica states, by partition and then by broker ID.

        It includes this broker's states. Do not change any state while iterating over it.
        """
        return self._table.states_of(topic_uuid)

    def states_at(self, broker_id: int) -> ReplicaStateSet:
        """Return all replica states of a broker. The caller must not modify them."""
        return self._table.of(broker_id)

    @property
    def states_version(self) -> int:
        """A counter that changes whenever the result of `states_of` changes for any topic."""
        return self._table.version

    def reconfiguring_partitions(self) -> Collection[Key]:
        """Return the partitions for which a leader reports a membership change."""
        return self._table.reconfiguring_partitions()

    def leader_of(self, topic_uuid: bytes, partition: int) -> Leader | None:
        """Return the leader with the highest announced epoch, even if disconnected, or None."""
        return self._table.leader_of(topic_uuid, partition)

    def is_changing_leader(self, key: Key, replicas: Collection[int]) -> bool:
        """Return True if a lack of a leader is, so far, no more than an ordinary handover.

        That needs a working majority of the brokers `replicas`, and a leader that has just stepped
        down. A local replica can learn of the election before that leader has announced it.
        """
        working = {
            broker_id: row.state
            for broker_id, row in self.states_of(key[0]).get(key[1], {}).items()
            if row.error is None and not row.is_being_filled and self.is_connected(broker_id)
        }
        if 2 * len(working.keys() & replicas) <= len(replicas):
            return False
        since_ms = self._monotonic_ms() - HANDOVER_MS
        is_recent = self._stepped_down_ms.get(key, since_ms) > since_ms
        return is_recent or ReplicaStatus.LEADING in working.values()

    def _note_step_down(self, key: Key) -> None:
        self._stepped_down_ms[key] = self._monotonic_ms()

    def version_seen(self, broker_id: int) -> int:
        """Return the registry version that a broker last announced, or -1 if it is unknown."""
        if broker_id == self._me.broker_id:
            return self._version
        peer = self._peers.get(broker_id)
        return -1 if peer is None else peer.inbox.version

    # -- events from the transport -----------------------------------------------------------

    def on_up(self, broker_id: int) -> None:
        """Start a round on a newly connected control link."""
        peer = self._peers.get(broker_id)
        if peer is None or self._closed:
            return
        peer.up = True
        peer.inbox.confirmed = False
        self._begin_round(peer)
        _log.info("connected to broker %d at %s", broker_id, peer.info.peer_endpoint)
        self._schedule_on_change()

    def on_down(self, broker_id: int, reason: str) -> None:
        """Mark a broker as disconnected while the transport reconnects its control link."""
        peer = self._peers.get(broker_id)
        if peer is None:
            return
        level = logging.WARNING if peer.up else logging.DEBUG
        self._limited.log(
            "lost broker connections", level, self._monotonic_ms(),
            "no connection to broker %d at %s: %s", broker_id, peer.info.peer_endpoint, reason,
        )  # fmt: skip
        self._mark_down(peer)

    def on_bulk_up(self, broker_id: int) -> None:
        """Send the Hello on a newly connected bulk link."""
        peer = self._peers.get(broker_id)
        if peer is not None and not self._closed:
            peer.handshake.on_bulk_up()

    def on_bulk_down(self, broker_id: int) -> None:
        """Record that the bulk link to a broker is down while the transport reconnects it."""
        peer = self._peers.get(broker_id)
        if peer is not None:
            peer.handshake.on_bulk_down()

    def on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        """Handle an incoming message. Return True if it is valid and from a registered broker.

        `frames` is empty if the message exceeded the size limits and was discarded.
        """
        try:
            if frames and frames[0][:1] == RAFT_FIRST_BYTE:
                peer, directory_id = self._identify(connection, None)
                self._replicas.on_frames(peer.info.broker_id, directory_id, frames)
                return True
            if self._closed:
                return False
            message = decode(frames)
            peer, _ = self._identify(connection, message)
            self._handle(peer, message)
        except RefusedMessage as refused:
            self._refuse(connection, refused)
            return False
        return True

    # -- receiving ---------------------------------------------------------------------------

    def _identify(self, connection: bytes, message: Message | None) -> tuple[_Peer, str]:
        """Return the sending broker and its directory ID, or raise RefusedMessage."""
        hello = self._senders.identify(connection, message)
        peer = self._peers.get(hello.broker_id)
        if peer is None:
            raise RefusedMessage(Refusal.UNLISTED, f"broker {hello.broker_id} is not registered")
        check_directory(hello, peer.info)
        silent = self._silent_ms(peer) > SILENT_INTERVALS * self._interval_ms
        is_hello = isinstance(message, Hello)
        if peer.incarnations.take_over(hello, peer.info, is_hello=is_hello, silent=silent):
            peer.inbox.begin_incarnation()
            self._schedule_on_change()
        return peer, hello.directory_id

    def _handle(self, peer: _Peer, message: Message) -> None:
        peer.heard_ms = self._monotonic_ms()
        inbox, outbox = peer.inbox, peer.outbox
        changed = False
        match message:
            case Hello():
                peer.handshake.on_hello_received()
                # The sender may have lost our states too, so send a digest for it to compare.
                outbox.digest_due = True
                self._flush_soon()
            case Announce():
                changed = inbox.on_announce(message)
            case Digest():
                changed = inbox.on_digest(message)
            case Resend(heard_round):
                # A round in progress already satisfies a request that was sent before it began.
                if not (outbox.in_round and heard_round < outbox.round):
                    self._begin_round_later(peer)
            case Wish(names):
                self._soon(partial(self._on_topics_requested, names))
        if inbox.lost and not inbox.resend_requested and isinstance(message, Announce | Digest):
            self._request_resend(peer)
        if peer.up and inbox.confirmed:
            peer.end_connecting()
        if changed:
            self._schedule_on_change()

    def _refuse(self, connection: bytes, refused: RefusedMessage) -> None:
        self.refused[refused.refusal] += 1
        # It is normal for a new broker to connect before we see it in the registry.
        usual = refused.refusal is Refusal.UNLISTED
        self._limited.log(
            refused.refusal, logging.DEBUG if usual else logging.WARNING, self._monotonic_ms(),
            "rejected a message %s (%s): %s",
            self._senders.describe(connection), refused.refusal, refused,
        )  # fmt: skip

    # -- sending -----------------------------------------------------------------------------

    def _broadcast_change(self, key: Key) -> None:
        for peer in self._peers.values():
            if peer.up:
                peer.outbox.mark_changed(key)
        self._flush_soon()
        self._schedule_on_change()

    def _begin_round(self, peer: _Peer) -> None:
        self._rounds += 1
        peer.round_ms = self._monotonic_ms()
        peer.outbox.begin_round(self._rounds)
        self._flush_soon()

    def _begin_round_later(self, peer: _Peer) -> None:
        """Schedule a new round, at least `ROUND_PAUSE_MS` after the previous one began."""
        if peer.round_timer is not None or not peer.up:
            return

        def begin() -> None:
            peer.round_timer = None
            if peer.up and not self._closed:
                self._begin_round(peer)

        due_ms = max(self._monotonic_ms(), peer.round_ms + ROUND_PAUSE_MS)
        peer.round_timer = self._call_at(due_ms, begin)

    def _request_resend(self, peer: _Peer) -> None:
        peer.inbox.resend_requested = True
        peer.outbox.request_resend(peer.inbox.round)
        self._flush_soon()

    def _flush_soon(self, in_ms: int = 0) -> None:
        """Schedule a flush, so that the changes of one event-loop iteration are sent together."""
        at_ms = self._monotonic_ms() + in_ms
        if self._flush_timer is not None:
            if self._flush_at_ms <= at_ms:
                return
            self._flush_timer.cancel()
        if not self._closed:
            self._flush_at_ms = at_ms
            self._flush_timer = self._call_at(at_ms, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        for peer in list(self._peers.values()):
            if not peer.up:
                continue
            flow = peer.outbox.flush(partial(self._send, peer), self._version)
            if flow is FlushResult.MORE:
                self._flush_soon()
            elif flow is FlushResult.BLOCKED:
                self._flush_soon(RETRY_MS)

    def _send(self, peer: _Peer, message: Message) -> bool:
        taken = self._links.send(peer.info.broker_id, (encode(message),))
        if taken and isinstance(message, Hello):
            peer.handshake.on_hello_sent()
        return taken

    # -- peers and timers --------------------------------------------------------------------

    def _add(self, info: BrokerInfo) -> None:
        inbox = Inbox(info.broker_id, self._table)
        outbox = Outbox(self._hello, self._own)
        handshake = PeerHandshake(
            info.broker_id,
            encode(self._hello),
            links=self._links,
            replicas=self._replicas,
            clock=self._clock,
        )
        peer = _Peer(info, handshake, inbox, outbox, self._monotonic_ms())
        self._peers[info.broker_id] = peer
        self._begin_connecting(peer)
        self._links.connect(info.broker_id, info.peer_endpoint)

    def _begin_connecting(self, peer: _Peer) -> None:
        def time_out() -> None:
            peer.connect_timer = None
            self._schedule_on_change()

        peer.end_connecting()
        peer.connect_timer = self._call_at(self._monotonic_ms() + CONNECT_MS, time_out)

    def _remove(self, broker_id: int) -> None:
        self._links.disconnect(broker_id)
        peer = self._peers.pop(broker_id)
        peer.end_connecting()
        self._mark_down(peer)
        peer.handshake.on_bulk_down()
        self._table.forget(broker_id)
        self._schedule_on_change()

    def _mark_down(self, peer: _Peer) -> None:
        """Mark the control link to a broker as down."""
        if peer.round_timer is not None:
            peer.round_timer.cancel()
            peer.round_timer = None
        if peer.up:
            peer.up = False
            self._schedule_on_change()
        peer.handshake.on_down()

    def _silent_ms(self, peer: _Peer) -> int:
        return self._monotonic_ms() - peer.heard_ms

    def _tick(self) -> None:
        """Send digests, and request a round from each broker that is out of sync or silent."""
        since_ms = self._monotonic_ms() - HANDOVER_MS
        self._stepped_down_ms = {k: ms for k, ms in self._stepped_down_ms.items() if ms > since_ms}
        for peer in self._peers.values():
            peer.outbox.digest_due = True
            silent_ms = self._silent_ms(peer)
            if silent_ms > SILENT_INTERVALS * self._interval_ms and peer.inbox.confirmed:
                peer.inbox.confirmed = False
                self._schedule_on_change()
            if peer.inbox.lost or silent_ms > RESEND_AFTER_INTERVALS * self._interval_ms:
                self._request_resend(peer)
        self._flush_soon()
        self._tick_timer = self._call_at(self._monotonic_ms() + self._interval_ms, self._tick)

    def _schedule_on_change(self) -> None:
        """Schedule one `on_change` call for all changes of this event-loop iteration."""
        if self._change_timer is None and not self._closed:
            self._change_timer = self._call_at(self._monotonic_ms(), self._changed)

    def _changed(self) -> None:
        self._change_timer = None
        self._on_change()

    def _soon(self, callback: Callable[[], None]) -> None:
        def call() -> None:
            if not self._closed:
                callback()

        self._call_at(self._monotonic_ms(), call)
