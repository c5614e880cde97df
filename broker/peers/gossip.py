"""The brokers of a cluster telling each other what they hold: who leads what, and since when.

Owns whom to talk to, whom to believe, and when to ask again. Must not know sockets
(`broker.peers.transport`), or what the rows lead to: whoever reads them decides.

Each broker dials each other one and only speaks on what it dialled; it hears the others on what
they dialled. So a pair has two links, each with one direction; and two more for the bulk of what
replicas say, which passes through here to those who know it, once it is clear who speaks.

    link up         Hello, then everything in a round of numbered messages; changes follow at once
    each interval   a digest of all rows; whoever is told one that differs, or has missed a
                    message, or has heard nothing for long, asks for everything again
    link down       rows are kept and `is_connected` is False
    unlisted        (no longer in `set_peers`) the link is given up and the rows are forgotten

Invariants:
    MH1 Only a connection that has said Hello for a listed broker changes anything, and only that
        broker's rows.
    MH2 Once messages arrive again, and nothing changes any more, what is shown of a broker is
        what it holds, within a few intervals; whatever was lost, doubled or came out of order.
    MH3 `is_connected` means: our link is up, and since it came up the broker has announced
        everything, or a digest that agrees; and it was heard within `SILENT_INTERVALS`.
    MH4 Nothing that arrives raises; what is refused is counted, and logged within a limit.
    MH5 `on_change` and `on_wish` run on a turn of their own, never inside a call.
    MH6 Replicas may write to a link once a Hello was sent on it, and never before; what comes for
        them is handed on under the same proof as everything else (MH1), also after `close`.

On which links to one broker this one has said who it is, so that replicas may speak there.

Owns the order of Hello and replicas' words. Must not know what is said, or when links come up.

Invariants:
    PG1 Replicas are told that a link is up once a Hello was sent on it, never before, and that it
        is down exactly if they were told that it is up.
    PG2 A bulk link carries nothing but its Hello and what replicas say.
    PG3 A Hello is sent on the bulk link after the other broker has said one. Who says Hello lists
        this broker; before that it refuses what it is sent, and a link on which nothing follows
        would be taken for a stranger's.

Which broker speaks on which incoming connection, and which of its runs may speak for it.

Owns who is believed. Must not know what is said.

Who speaks for a broker: the run (boot id) that the registry lists. Where the list is out of date,
as it may be while ZooKeeper is away: the latest run to say Hello from the listed data directory.
A run that has spoken before another does not come back, unless the list names it or the other has
fallen silent.

Invariants:
    SP1 A connection stands for a broker only after a Hello of this cluster on it.
    SP2 What it takes to believe is checked for each message, against the list as it is now: a
        broker that is listed later is believed from then on.
    SP3 At most `MAX_CONNECTIONS` Hellos are remembered; the one silent longest is forgotten first.
"""

import collections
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
from ringlog.broker.peers.replica_states import Holding, Holdings, Key, Leader, RowSet, announced
from ringlog.broker.peers.sequencing import Flow, Inbox, Outbox
from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.links import Clock, PeerLinks, ReplicaEvents
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import BrokerInfo
from ringlog.storage.types import Buffer

_log = logging.getLogger(__name__)


RETRY_MS: Final = 20
"""How long a link that takes no more is left alone."""


class PeerGreetings:
    """Of one other broker."""

    __slots__ = (
        "_broker_id", "_bulk_believed", "_bulk_greeted", "_bulk_up", "_clock", "_greeted", "_hello",
        "_links", "_replicas",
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
        """Both links are down; `hello` is sent first on the bulk link."""
        self._broker_id = broker_id
        self._hello = hello
        self._links = links
        self._replicas = replicas
        self._clock = clock
        self._greeted = self._bulk_up = self._bulk_greeted = self._bulk_believed = False

    def greeted(self) -> None:
        """A Hello was sent on the control link. Once or again."""
        if not self._greeted:
            self._greeted = True
            self._replicas.on_up(self._broker_id)

    def lost(self) -> None:
        """The control link is no more. Idempotent."""
        if self._greeted:
            self._greeted = False
            self._replicas.on_down(self._broker_id)

    def bulk_up(self) -> None:
        """The bulk link can be written to, and nothing was sent on it yet: greet."""
        self._bulk_up = True
        self._greet()

    def bulk_lost(self) -> None:
        """The bulk link is no more. Idempotent."""
        self._bulk_up = self._bulk_believed = False
        if self._bulk_greeted:
            self._bulk_greeted = False
            self._replicas.on_bulk_down(self._broker_id)

    def heard(self) -> None:
        """The other broker has said Hello, on either link. Once or again (PG3)."""
        if self._bulk_greeted and not self._bulk_believed:
            self._bulk_believed = self._links.send_bulk(self._broker_id, (self._hello,))

    def _greet(self) -> None:
        if not self._bulk_up or self._bulk_greeted:
            return
        if self._links.send_bulk(self._broker_id, (self._hello,)):
            self._bulk_greeted = True
            self._replicas.on_bulk_up(self._broker_id)
        else:
            self._clock.call_at(self._clock.monotonic_ms() + RETRY_MS, self._greet)


MAX_CONNECTIONS = 512

RUNS_REMEMBERED = 8


class Runs:
    """Boot ids that have spoken for one broker, in the order of their first word."""

    __slots__ = ("_spoken",)

    def __init__(self) -> None:
        self._spoken: collections.deque[str] = collections.deque(maxlen=RUNS_REMEMBERED)

    @property
    def present(self) -> str:
        """The run that speaks for the broker; empty before the first."""
        return self._spoken[-1] if self._spoken else ""

    def take_over(self, hello: Hello, info: BrokerInfo, *, is_hello: bool, silent: bool) -> bool:
        """Let the run of `hello` speak from here on; False: it did already.

        Args:
            hello: of the connection that speaks.
            info: the broker as listed.
            is_hello: it says Hello, rather than going on.
            silent: nothing was heard of the present run for long.

        Raises:
            RefusedMessage: another run speaks for the broker.
        """
        boot_id = hello.boot_id
        if boot_id == self.present:
            return False
        new = is_hello and boot_id not in self._spoken
        if self._spoken and not (new or silent or boot_id == info.boot_id):
            raise RefusedMessage(
                Refusal.OTHER_BOOT, "another run of it speaks for the broker by now"
            )
        if boot_id in self._spoken:
            self._spoken.remove(boot_id)
        self._spoken.append(boot_id)
        return True


class Speakers:
    """Hellos of incoming connections."""

    def __init__(self, cluster_id: str, broker_id: int) -> None:
        """Know no connection yet; the arguments are this broker's own."""
        self._cluster_id = cluster_id
        self._broker_id = broker_id
        self._hellos: collections.OrderedDict[bytes, Hello] = collections.OrderedDict()

    def speaker(self, connection: bytes, message: Message | None) -> Hello:
        """Who says `message`, or what replicas say. Raises RefusedMessage: nobody (SP1)."""
        if isinstance(message, Hello):
            # Whoever it was that spoke here so far does so no longer, also if this is refused.
            self._hellos.pop(connection, None)
            self._check(message)
            self._hellos[connection] = message
            if len(self._hellos) > MAX_CONNECTIONS:
                self._hellos.popitem(last=False)
        hello = self._hellos.get(connection)
        if hello is None:
            raise RefusedMessage(Refusal.BEFORE_HELLO, "the sender has not said who it is")
        self._hellos.move_to_end(connection)
        return hello

    def name(self, connection: bytes) -> str:
        """Whose a connection is, for people."""
        hello = self._hellos.get(connection)
        return "of an unknown sender" if hello is None else f"of broker {hello.broker_id}"

    def _check(self, hello: Hello) -> None:
        if hello.cluster_id != self._cluster_id:
            raise RefusedMessage(
                Refusal.OTHER_CLUSTER, f"broker {hello.broker_id} of another cluster dials here"
            )
        if hello.broker_id == self._broker_id:
            raise RefusedMessage(
                Refusal.OWN_ID,
                f"somebody else is broker {hello.broker_id} too, or this broker dials itself",
            )


def check_directory(hello: Hello, info: BrokerInfo) -> None:
    """Refuse a broker whose data directory is not the listed one. Raises RefusedMessage."""
    if info.directory_id and hello.directory_id != info.directory_id:
        raise RefusedMessage(Refusal.OTHER_DIRECTORY, f"is the id {hello.broker_id} in use twice?")


ROUND_PAUSE_MS = 200
"""Between two rounds to the same broker, however often it asks."""

ASK_AFTER_INTERVALS = 2
SILENT_INTERVALS = 3
"""Of `digest_interval_ms`: silence after which a broker is asked, and no longer believed."""

REPLICA_MARK = b"\x92"
"""First byte of what replicas say, a MessagePack array of two; a message of the mesh has three."""


class PeerIdentity(msgspec.Struct, frozen=True):
    """Who this broker is to the others."""

    cluster_id: str
    broker_id: int
    boot_id: str
    directory_id: str
    software_version: str = ""


class _Peer:
    """One other broker of the registry's list."""

    __slots__ = (
        "greetings", "heard_ms", "inbox", "info", "outbox", "round_ms", "round_timer", "runs", "up",
    )  # fmt: skip

    def __init__(
        self,
        info: BrokerInfo,
        greetings: PeerGreetings,
        inbox: Inbox,
        outbox: Outbox,
        now_ms: int,
    ) -> None:
        self.info = info
        self.greetings = greetings
        self.inbox = inbox
        self.outbox = outbox
        self.up = False
        self.heard_ms = now_ms
        self.round_ms = now_ms
        self.round_timer: Timer | None = None
        self.runs = Runs()


class Mesh:
    """Of one broker; reactor thread."""

    def __init__(
        self,
        me: PeerIdentity,
        *,
        links: PeerLinks,
        replicas: ReplicaEvents,
        shell: Clock,
        digest_interval_ms: int,
        on_change: Callable[[], None],
        on_wish: Callable[[Sequence[str]], None],
    ) -> None:
        """Know nobody yet.

        Args:
            me: told to everybody.
            links: what dials and sends.
            replicas: told of links, and given what replicas of other brokers say.
            shell: tells the time and calls back.
            digest_interval_ms: between two digests.
            on_change: rows (own ones too), versions seen or connections have changed.
            on_wish: other brokers were asked for these topics, which did not exist there.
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
        self._on_wish = on_wish
        self._holdings = Holdings()
        self._own = RowSet()
        self._holdings.replace(me.broker_id, self._own)
        self._peers: dict[int, _Peer] = {}
        self._speakers = Speakers(me.cluster_id, me.broker_id)
        self._rounds = 0
        self._version = -1
        self._limited = LimitedLog(_log)
        self._flush_timer: Timer | None = None
        self._flush_at_ms = 0
        self._change_timer: Timer | None = None
        self._closed = False
        self.refused: collections.Counter[Refusal] = collections.Counter()
        """Messages that were not taken, since the start."""
        self._tick_timer = self._call_at(self._monotonic_ms() + digest_interval_ms, self._tick)

    # -- what the core says ------------------------------------------------------------------

    def set_peers(self, brokers: Sequence[BrokerInfo]) -> None:
        """Talk to exactly these, this broker itself excepted. Whoever is not listed is forgotten.

        Brokers without a `peer_endpoint` are passed over.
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
            peer.info = info
            if moved:
                self._links.hang_up(broker_id)
                self._lose(peer)
                peer.greetings.bulk_lost()
                self._links.dial(broker_id, info.peer_endpoint)

    def hold(self, row: Holding) -> None:
        """Announce a row of this broker, in the place of the one of the same partition."""
        row = announced(row)
        if self._holdings.put(self._me.broker_id, row):
            self._tell(row.key)

    def release(self, topic_uuid: bytes, partition: int) -> None:
        """Announce that this broker has nothing to say of a partition any more."""
        key = (topic_uuid, partition)
        if self._holdings.drop(self._me.broker_id, key):
            self._tell(key)

    def saw_version(self, version: int) -> None:
        """Announce the version of the registry that this broker goes by."""
        if version != self._version:
            self._version = version
            self._flush_soon()
            self._change()

    def wish(self, broker_id: int, names: Sequence[str]) -> bool:
        """Ask a broker (perhaps this one) to create topics; False: it cannot be told now.

        What was told may still be lost: ask again as long as the topics are missing.
        """
        if self._closed:
            return False
        if broker_id == self._me.broker_id:
            self._soon(lambda: self._on_wish(list(names)))
            return True
        peer = self._peers.get(broker_id)
        if peer is None or not peer.up or not peer.outbox.wish(names):
            return False
        self._flush_soon()
        return True

    def close(self) -> None:
        """Say nothing, hear nothing and call back no more. Links are left to their owner."""
        self._closed = True
        for timer in (self._tick_timer, self._flush_timer, self._change_timer):
            if timer is not None:
                timer.cancel()

    # -- what the core asks ------------------------------------------------------------------

    def is_connected(self, broker_id: int) -> bool:
        """Whether what is shown of a broker is fresh (MH3); True for this one."""
        if broker_id == self._me.broker_id:
            return True
        peer = self._peers.get(broker_id)
        return peer is not None and peer.up and peer.inbox.confirmed

    def rows_of(self, topic_uuid: bytes) -> Mapping[int, Mapping[int, Holding]]:
        """Partition -> broker id -> row, own rows too. A live view: change none meanwhile."""
        return self._holdings.rows_of(topic_uuid)

    @property
    def rows_version(self) -> int:
        """While it is the same, so is what `rows_of` shows of any topic."""
        return self._holdings.version

    def news(self) -> Collection[Key]:
        """Partitions of which somebody has news of members."""
        return self._holdings.news()

    def leader_of(self, topic_uuid: bytes, partition: int) -> Leader | None:
        """Who announces the highest leader epoch, connected or not; None: nobody leads."""
        return self._holdings.leader_of(topic_uuid, partition)

    def version_seen(self, broker_id: int) -> int:
        """Version of the registry that a broker goes by, as last heard; -1: not known."""
        if broker_id == self._me.broker_id:
            return self._version
        peer = self._peers.get(broker_id)
        return -1 if peer is None else peer.inbox.version

    # -- what the links say ------------------------------------------------------------------

    def on_up(self, broker_id: int) -> None:
        """The link to a broker can be written to, and nothing was sent on it yet."""
        peer = self._peers.get(broker_id)
        if peer is None or self._closed:
            return
        peer.up = True
        peer.inbox.confirmed = False
        self._begin_round(peer)
        _log.info("connected to broker %d at %s", broker_id, peer.info.peer_endpoint)
        self._change()

    def on_down(self, broker_id: int, reason: str) -> None:
        """The link to a broker has ended; it is being dialled again."""
        peer = self._peers.get(broker_id)
        if peer is None:
            return
        level = logging.WARNING if peer.up else logging.DEBUG
        self._limited.log(
            "links that went down", level, self._monotonic_ms(),
            "no connection to broker %d at %s: %s", broker_id, peer.info.peer_endpoint, reason,
        )  # fmt: skip
        self._lose(peer)

    def on_bulk_up(self, broker_id: int) -> None:
        """The bulk link to a broker can be written to, and nothing was sent on it yet."""
        peer = self._peers.get(broker_id)
        if peer is not None and not self._closed:
            peer.greetings.bulk_up()

    def on_bulk_down(self, broker_id: int) -> None:
        """The bulk link to a broker has ended; it is being dialled again."""
        peer = self._peers.get(broker_id)
        if peer is not None:
            peer.greetings.bulk_lost()

    def on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        """A message came on a connection that somebody has made to this broker.

        Without frames: it had more, or larger ones, than are kept. Gives whether it was taken: the
        connection is one of a listed broker, and speaks sense.
        """
        try:
            if frames and frames[0][:1] == REPLICA_MARK:
                peer, directory_id = self._speaker(connection, None)
                self._replicas.on_frames(peer.info.broker_id, directory_id, frames)
                return True
            if self._closed:
                return False
            message = decode(frames)
            peer, _ = self._speaker(connection, message)
            self._take(peer, message)
        except RefusedMessage as refused:
            self._refuse(connection, refused)
            return False
        return True

    # -- hearing -----------------------------------------------------------------------------

    def _speaker(self, connection: bytes, message: Message | None) -> tuple[_Peer, str]:
        """Who speaks there, from which directory. Raises RefusedMessage: nobody may (MH1)."""
        hello = self._speakers.speaker(connection, message)
        peer = self._peers.get(hello.broker_id)
        if peer is None:
            raise RefusedMessage(Refusal.UNLISTED, f"broker {hello.broker_id} is not listed")
        check_directory(hello, peer.info)
        silent = self._silent_ms(peer) > SILENT_INTERVALS * self._interval_ms
        is_hello = isinstance(message, Hello)
        if peer.runs.take_over(hello, peer.info, is_hello=is_hello, silent=silent):
            peer.inbox.begin_run()
            self._change()
        return peer, hello.directory_id

    def _take(self, peer: _Peer, message: Message) -> None:
        peer.heard_ms = self._monotonic_ms()
        inbox, outbox = peer.inbox, peer.outbox
        changed = False
        match message:
            case Hello():
                peer.greetings.heard()
                # It may have lost track of us too: let it compare.
                outbox.digest_due = True
                self._flush_soon()
            case Announce():
                changed = inbox.on_announce(message)
            case Digest():
                changed = inbox.on_digest(message)
            case Resend(heard):
                # What is under way already answers a question from before it.
                if not (outbox.in_round and heard < outbox.round):
                    self._begin_round_later(peer)
            case Wish(names):
                self._soon(partial(self._on_wish, names))
        if inbox.lost and not inbox.asked and isinstance(message, Announce | Digest):
            self._ask(peer)
        if changed:
            self._change()

    def _refuse(self, connection: bytes, refused: RefusedMessage) -> None:
        self.refused[refused.refusal] += 1
        # A broker that has just started dials before the registry has told of it.
        usual = refused.refusal is Refusal.UNLISTED
        self._limited.log(
            refused.refusal, logging.DEBUG if usual else logging.WARNING, self._monotonic_ms(),
            "refused a message %s, %s: %s",
            self._speakers.name(connection), refused.refusal, refused,
        )  # fmt: skip

    # -- telling -----------------------------------------------------------------------------

    def _tell(self, key: Key) -> None:
        for peer in self._peers.values():
            if peer.up:
                peer.outbox.note(key)
        self._flush_soon()
        self._change()

    def _begin_round(self, peer: _Peer) -> None:
        self._rounds += 1
        peer.round_ms = self._monotonic_ms()
        peer.outbox.begin_round(self._rounds)
        self._flush_soon()

    def _begin_round_later(self, peer: _Peer) -> None:
        """Tell everything again, but not all the time."""
        if peer.round_timer is not None or not peer.up:
            return

        def begin() -> None:
            peer.round_timer = None
            if peer.up and not self._closed:
                self._begin_round(peer)

        due_ms = max(self._monotonic_ms(), peer.round_ms + ROUND_PAUSE_MS)
        peer.round_timer = self._call_at(due_ms, begin)

    def _ask(self, peer: _Peer) -> None:
        peer.inbox.asked = True
        peer.outbox.ask(peer.inbox.round)
        self._flush_soon()

    def _flush_soon(self, in_ms: int = 0) -> None:
        """Flush on a turn of its own, so that what is said in one turn travels together."""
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
            if flow is Flow.MORE:
                self._flush_soon()
            elif flow is Flow.BLOCKED:
                self._flush_soon(RETRY_MS)

    def _send(self, peer: _Peer, message: Message) -> bool:
        taken = self._links.send(peer.info.broker_id, (encode(message),))
        if taken and isinstance(message, Hello):
            peer.greetings.greeted()
        return taken

    # -- peers and time ----------------------------------------------------------------------

    def _add(self, info: BrokerInfo) -> None:
        inbox = Inbox(info.broker_id, self._holdings)
        outbox = Outbox(self._hello, self._own)
        greetings = PeerGreetings(
            info.broker_id,
            encode(self._hello),
            links=self._links,
            replicas=self._replicas,
            clock=self._clock,
        )
        peer = _Peer(info, greetings, inbox, outbox, self._monotonic_ms())
        self._peers[info.broker_id] = peer
        self._links.dial(info.broker_id, info.peer_endpoint)

    def _remove(self, broker_id: int) -> None:
        self._links.hang_up(broker_id)
        peer = self._peers.pop(broker_id)
        self._lose(peer)
        peer.greetings.bulk_lost()
        self._holdings.forget(broker_id)
        self._change()

    def _lose(self, peer: _Peer) -> None:
        """The link to a broker is no more."""
        if peer.round_timer is not None:
            peer.round_timer.cancel()
            peer.round_timer = None
        if peer.up:
            peer.up = False
            self._change()
        peer.greetings.lost()

    def _silent_ms(self, peer: _Peer) -> int:
        return self._monotonic_ms() - peer.heard_ms

    def _tick(self) -> None:
        """Compare, and ask where something is missing."""
        for peer in self._peers.values():
            peer.outbox.digest_due = True
            silent_ms = self._silent_ms(peer)
            if silent_ms > SILENT_INTERVALS * self._interval_ms and peer.inbox.confirmed:
                peer.inbox.confirmed = False
                self._change()
            if peer.inbox.lost or silent_ms > ASK_AFTER_INTERVALS * self._interval_ms:
                self._ask(peer)
        self._flush_soon()
        self._tick_timer = self._call_at(self._monotonic_ms() + self._interval_ms, self._tick)

    def _change(self) -> None:
        """Tell the core, once for everything of this turn."""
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
