"""A connection to ZooKeeper: calls with a deadline, events in a queue, errors in our words.

Owns kazoo, with `registry.zookeeper.kazoo_handler`. Must not know what nodes mean.

Invariants:
    ZK1 Every call ends: with an answer, or with LinkLost after `patience_ms`.
    ZK2 kazoo's threads only call `on_signal`, which must not wait: a call to ZooKeeper from a
        listener or a watch would wait for the thread it runs on.
    ZK3 LinkLost of a transaction leaves open whether it happened. Nothing is sent again here.
    ZK4 A watch fires at most once, and not at all after a cut: after CONNECTED the owner reads
        everything anew.
    ZK5 After `close` no thread of it runs, whatever the network does.
    ZK6 Want of descriptors ends no link: a client is given up only once the next has its own.

Source: kazoo 2.11 (client states, one-shot watches are dropped at a cut); ZooKeeper
Programmer's Guide, "ZooKeeper Watches" and "Access Control using ACLs".
"""

import enum
import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import (
    BadVersionError,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    RolledBackError,
    RuntimeInconsistency,
)
from kazoo.handlers.threading import AsyncResult, KazooTimeoutError
from kazoo.protocol.states import EventType, KazooState, WatchedEvent, ZnodeStat
from kazoo.retry import KazooRetry
from kazoo.security import ACL, Permissions, make_digest_acl

from ringlog.registry.errors import RegistryAway, RegistryRefused
from ringlog.registry.zookeeper.kazoo_handler import Handler, ZooKeeperSettings
from ringlog.registry.zookeeper.znodes import Check, Create, Delete, Op, SetData

T = TypeVar("T")

RETRY_S: Final = 0.001
PIPELINE: Final = 200
"""Reads sent before the first of them is waited for."""

_log = logging.getLogger(__name__)
_kazoo_log = logging.getLogger(f"{__name__}.kazoo")
_kazoo_log.setLevel(logging.CRITICAL)  # it warns at each attempt; the registry tells once


class Signal(enum.Enum):
    """What kazoo's threads tell."""

    CONNECTED = "connected"
    SUSPENDED = "suspended"
    LOST = "lost"
    JOURNAL = "journal"
    BROKERS = "brokers"
    CONTROLLER = "controller"
    WAKE = "wake"
    """Not kazoo's: somebody has work for the thread that reads the signals."""


_STATES: Final = {
    KazooState.CONNECTED: Signal.CONNECTED,
    KazooState.SUSPENDED: Signal.SUSPENDED,
    KazooState.LOST: Signal.LOST,
}


class LinkLost(Exception):
    """No answer came. Whatever was asked may have happened (ZK3)."""


class Reason(enum.Enum):
    """Why ZooKeeper refused an operation of a transaction."""

    VERSION = "its version is another"
    EXISTS = "it is there already"
    MISSING = "it is not there"
    OTHER = "it was refused"


class Rejected(Exception):
    """A transaction was refused; nothing of it happened. `index` is the operation at fault."""

    def __init__(self, index: int, reason: Reason, operation: Op) -> None:
        super().__init__(f"znode {operation.path}: {reason.value}")
        self.index = index
        self.reason = reason
        self.operation = operation


class Node(msgspec.Struct, frozen=True):
    """A node as it was read."""

    data: bytes
    version: int
    owner: int
    """Session of an ephemeral node, else 0."""
    born: int  # the transaction that made it: the higher, the later


def monotonic_ms() -> int:
    """The registry's clock."""
    return time.monotonic_ns() // 1_000_000


class ZooKeeperLink:
    """One client of ZooKeeper. Calls come from one thread; signals are told on kazoo's."""

    def __init__(self, settings: ZooKeeperSettings, on_signal: Callable[[Signal], None]) -> None:
        """Raises OSError: the process has no descriptors for it."""
        self.patience_ms = max(100, settings.session_timeout_ms // 3)
        """How long each call waits for its answer."""
        self.session_timeout_ms = settings.session_timeout_ms
        """As agreed with ZooKeeper, once a call was answered."""
        self.last_sent_ms = 0
        """When the last call that was answered was sent (monotonic)."""
        self._settings = settings
        self._on_signal = on_signal
        self._handler = Handler(settings)
        self._client = self._make_client()
        self._watchers = {signal: self._watcher(signal) for signal in Signal}
        self._closed = False

    @property
    def is_connected(self) -> bool:
        """Whether kazoo believes so. It is the last to learn."""
        return self._client.connected

    @property
    def session_id(self) -> int:
        """Id of the session, 0 while there is none."""
        client_id = self._client.client_id
        return 0 if client_id is None else client_id[0]

    @property
    def chroot(self) -> str:
        """Path that all others are below; empty: none."""
        return self._client.chroot

    def where(self) -> str:
        """The addresses, each with why it is of no use, for people."""
        unknown = "connected" if self.is_connected else "not tried yet, or its name is unknown"
        reasons = self._handler.reasons
        return ", ".join(
            f"{host}:{port} ({reasons.get(f'{host}:{port}', unknown)})"
            for host, port in self._client.hosts
        )

    def start(self) -> None:
        """Connect, and go on trying."""
        self._client.start_async()

    def renew(self) -> None:
        """Begin a new session with a new client, if the old one has got nowhere for long.

        A client that has seen a later transaction than the server has is refused for ever: after
        a wipe only a new one can tell us about it. Also a client whose thread has failed.
        """
        if self._closed or self.is_connected:
            return
        try:
            handler = Handler(self._settings)
        except OSError as error:
            _log.warning("no new client of ZooKeeper yet, the old one goes on trying: %s", error)
            return
        self._end_client()
        handler.reasons.update(self._handler.reasons)
        self._handler = handler
        self._client = self._make_client()
        self._client.start_async()

    def close(self, *, patience_ms: int = 2000) -> None:
        """End the session, so that its ephemeral nodes vanish; without ZooKeeper, let it be."""
        if self._closed:
            return
        self._closed = True
        impatience = threading.Timer(patience_ms / 1000, self._handler.give_up)
        impatience.start()
        try:
            self._end_client()
        finally:
            impatience.cancel()
            impatience.join()

    # ---- reads --------------------------------------------------------------------------------

    def sync(self, path: str) -> None:
        """Let later reads see whatever was written before now, anywhere. Raises LinkLost."""
        self._wait(self._client.sync_async(path), path)

    def get(self, path: str, watch: Signal | None = None) -> Node | None:
        """A node, None if absent; then the watch is not set. Raises LinkLost, RegistryRefused."""
        try:
            data, stat = self._wait(self._client.get_async(path, self._watch(watch)), path)
        except NoNodeError:
            return None
        return Node(data, stat.version, stat.ephemeralOwner, stat.czxid)

    def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        """Nodes in the order asked, None where absent. Raises LinkLost, RegistryRefused."""
        found: list[Node | None] = []
        for start in range(0, len(paths), PIPELINE):
            part = paths[start : start + PIPELINE]
            for path, result in [(path, self._client.get_async(path)) for path in part]:
                try:
                    data, stat = self._wait(result, path)
                    found.append(Node(data, stat.version, stat.ephemeralOwner, stat.czxid))
                except NoNodeError:
                    found.append(None)
        return found

    def owner(self, path: str, watch: Signal | None = None) -> int | None:
        """Session of an ephemeral node, 0 of another, None if absent. Raises LinkLost."""
        stat = self._wait(self._client.exists_async(path, self._watch(watch)), path)
        return None if stat is None else stat.ephemeralOwner

    def children(self, path: str, watch: Signal | None = None) -> tuple[list[str], int] | None:
        """Names below a node and how often they changed; None if absent. Raises LinkLost."""
        try:
            names, stat = self._wait(
                self._client.get_children_async(path, self._watch(watch), include_data=True), path
            )
        except NoNodeError:
            return None
        return names, stat.cversion

    def open_to_world(self, paths: Sequence[str]) -> list[str]:
        """Those of `paths` where everybody may do more than read. Raises LinkLost."""
        found = []
        for start in range(0, len(paths), PIPELINE):
            part = paths[start : start + PIPELINE]
            for path, result in [(path, self._client.get_acls_async(path)) for path in part]:
                try:
                    acls, _ = self._wait(result, path)
                except NoNodeError:
                    continue
                if any(_is_open(acl) for acl in acls):
                    found.append(path)
        return found

    # ---- writes -------------------------------------------------------------------------------

    def make_chroot(self) -> None:
        """Make the chroot's own node if it is absent.

        Raises:
            LinkLost: no answer.
            RegistryRefused: its parent is absent.
        """
        try:
            self._wait(self._client.create_async("/"), "/")
        except NodeExistsError:
            return
        except NoNodeError as error:
            parent = self.chroot.rpartition("/")[0]
            raise RegistryRefused(
                f"the chroot {self.chroot} cannot be made: its parent {parent} does not exist",
                hint=f"create {parent} in zkCli.sh, or correct the path behind the addresses",
            ) from error

    def transact(self, operations: Sequence[Op]) -> list[int]:
        """Do all or none; the new version of each node that was set, else 0, in order.

        Raises:
            Rejected: one was refused, so none was done.
            LinkLost: no answer came; all or none was done, or will be.
            RegistryRefused: the credentials do not allow it.
        """
        transaction = self._client.transaction()
        for operation in operations:
            match operation:
                case Check(path, version):
                    transaction.check(path, version)
                case Create(path, data, ephemeral):
                    transaction.create(path, data, ephemeral=ephemeral)
                case SetData(path, data, version):
                    transaction.set_data(path, data, version)
                case Delete(path, version):
                    transaction.delete(path, version)
        results = self._wait(transaction.commit_async(), operations[0].path)
        for index, result in enumerate(results):
            if isinstance(result, Exception):
                self._refuse(index, result, operations[index])
        return [result.version if isinstance(result, ZnodeStat) else 0 for result in results]

    # ---- inside -------------------------------------------------------------------------------

    def _refuse(self, index: int, error: Exception, operation: Op) -> None:
        """Raise for the operation at fault; the others only say that they were not done."""
        if isinstance(error, RolledBackError | RuntimeInconsistency):
            return
        if isinstance(error, NoAuthError):
            raise self._not_allowed(operation.path) from error
        reason = Reason.OTHER
        if isinstance(error, BadVersionError):
            reason = Reason.VERSION
        elif isinstance(error, NodeExistsError):
            reason = Reason.EXISTS
        elif isinstance(error, NoNodeError):
            reason = Reason.MISSING
        raise Rejected(index, reason, operation) from error

    def _wait(self, result: "AsyncResult[T]", path: str) -> T:
        sent_ms = monotonic_ms()
        try:
            value = result.get(timeout=self.patience_ms / 1000)
        except KazooTimeoutError as error:
            raise LinkLost(f"no answer in {self.patience_ms} ms") from error
        except (NoNodeError, NodeExistsError):
            self.last_sent_ms = sent_ms
            raise
        except NoAuthError as error:
            raise self._not_allowed(path) from error
        except KazooException as error:
            raise LinkLost(f"{type(error).__name__} {error}".strip()) from error
        self.last_sent_ms = sent_ms
        return value

    def _not_allowed(self, path: str) -> RegistryRefused:
        return RegistryRefused(
            f"ZooKeeper does not let this broker use znode {self.chroot}{path}",
            hint="set zookeeper_auth_file to the credentials that the cluster's nodes were made "
            "with",
        )

    def _watch(self, signal: Signal | None) -> Callable[[WatchedEvent], None] | None:
        return None if signal is None else self._watchers[signal]

    def _watcher(self, signal: Signal) -> Callable[[WatchedEvent], None]:
        """One object for each signal: kazoo keeps a set, so reading twice does not fire twice."""

        def watch(event: WatchedEvent) -> None:
            if event.type != EventType.NONE:
                self._on_signal(signal)

        return watch

    def _make_client(self) -> KazooClient:
        client = _client(self._settings, self._handler)

        def on_state(state: str) -> None:
            if state == KazooState.CONNECTED:
                self._handler.reasons.clear()
            self._on_signal(_STATES[state])

        client.add_listener(on_state)
        self._listen_to_session(client)
        return client

    def _end_client(self) -> None:
        if not self.is_connected:
            self._handler.give_up()
        try:
            self._client.stop()
            self._client.close()
        except KazooException as error:  # it waits for a resolver; it is told to end, and will
            _log.warning("a thread of the ZooKeeper client does not end yet: %s", error)

    def _listen_to_session(self, client: KazooClient) -> None:
        """Learn the session timeout that was agreed on, which kazoo has and does not tell."""
        connection = client._connection  # noqa: SLF001  no public way; a test holds it
        connect = connection._connect  # noqa: SLF001  the same

        def connect_and_tell(host: str, hostip: str, port: int) -> tuple[float, float]:
            read_timeout_ms, connect_timeout_ms = connect(host, hostip, port)
            self.session_timeout_ms = round(read_timeout_ms * 3 / 2)
            return read_timeout_ms, connect_timeout_ms

        # The same; mypy has no other word for a method that is replaced.
        connection._connect = connect_and_tell  # type: ignore[method-assign]  # noqa: SLF001


def once_it_can(
    make: Callable[[], T], settings: ZooKeeperSettings, stopping: Callable[[], bool]
) -> T:
    """Make what holds a link; a burst of connections may have every descriptor just now.

    Raises:
        RegistryAway: none came free in time, or `stopping()`.
    """
    deadline_ms = monotonic_ms() + settings.start_timeout_ms
    while True:
        try:
            return make()
        except OSError as error:
            if stopping() or monotonic_ms() >= deadline_ms:
                raise RegistryAway(
                    f"ZooKeeper cannot be dialled: {error}",
                    hint="raise the limit of open files (ulimit -n) of the broker",
                ) from error
        time.sleep(RETRY_S)  # noqa: TID251  nothing tells that a descriptor came free


def _client(settings: ZooKeeperSettings, handler: Handler) -> KazooClient:
    acl = None
    auth = None
    if settings.credentials is not None:
        user, password = settings.credentials
        acl = [make_digest_acl(user, password, all=True)]
        auth = [("digest", f"{user}:{password}")]
    return KazooClient(
        settings.hosts,
        timeout=settings.session_timeout_ms / 1000,
        handler=handler,
        default_acl=acl,
        auth_data=auth,
        connection_retry=KazooRetry(max_tries=-1, delay=0.05, backoff=2, max_delay=1.0),
        logger=_kazoo_log,
    )


def _is_open(acl: ACL) -> bool:
    return acl.id.scheme == "world" and bool(acl.perms & ~Permissions.READ)
