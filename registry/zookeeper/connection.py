"""A wrapper around the kazoo ZooKeeper client, with request timeouts and ringlog's errors.

- Every request returns a response or raises LinkLost within `patience_ms`. A transaction that
  raises LinkLost may or may not have been applied, and this module never retries it.
- After a request times out, the session moves to another server. kazoo would stay with a frozen
  one, because it counts each new request as a ping without checking that it was answered.
- kazoo's threads only call `on_signal`, which must not block. A ZooKeeper request made from a
  listener or a watch callback would deadlock.
- A watch fires at most once, and kazoo 2.11 drops watches when it disconnects. The caller must
  therefore reread everything after CONNECTED.
- `close` stops the client's threads, even if the network is down.
- Running out of file descriptors does not end the connection, because a client is replaced only
  after its successor's descriptors have been allocated.

See the ZooKeeper Programmer's Guide, "ZooKeeper Watches" and "Access Control using ACLs".
"""

import base64
import enum
import hashlib
import logging
import threading
import time
from collections.abc import Callable, Sequence
from itertools import batched
from typing import Final

import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import (
    BadVersionError,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    QuotaExceededError,
    RolledBackError,
    RuntimeInconsistency,
    SessionClosedRequireSaslError,
)
from kazoo.handlers.threading import AsyncResult, KazooTimeoutError
from kazoo.protocol.states import EventType, KazooState, WatchedEvent, ZnodeStat
from kazoo.retry import KazooRetry
from kazoo.security import ACL, Id, Permissions

from ringlog.registry.errors import RegistryRefused, RegistryUnreachable
from ringlog.registry.zookeeper.kazoo_handler import Handler, ZooKeeperSettings
from ringlog.registry.zookeeper.znodes import Check, Create, Delete, Op, SetData

RETRY_S: Final = 0.001
PIPELINE: Final = 200
"""Number of read requests sent before waiting for the first response."""
CLOSE_PATIENCE_MS: Final = 2000
QUIET_START_MS: Final = 250
"""Time that the first connection may take before the wait is logged."""

_log = logging.getLogger(__name__)
_kazoo_log = logging.getLogger(f"{__name__}.kazoo")
_kazoo_log.setLevel(logging.CRITICAL)  # kazoo warns on every retry; the registry logs once


class Signal(enum.Enum):
    """A connection state change or watch event from one of kazoo's threads."""

    CONNECTED = "connected"
    SUSPENDED = "suspended"
    LOST = "lost"
    JOURNAL = "journal"
    BROKERS = "brokers"
    CONTROLLER = "controller"
    SECOND_CLUSTER = "second cluster"
    WAKE = "wake"
    """Sent by ringlog itself, to wake the thread that consumes the signals."""


_STATES: Final = {
    KazooState.CONNECTED: Signal.CONNECTED,
    KazooState.SUSPENDED: Signal.SUSPENDED,
    KazooState.LOST: Signal.LOST,
}


class LinkLost(Exception):
    """ZooKeeper did not respond. The request may or may not have been applied."""


class Reason(enum.Enum):
    """The reason why ZooKeeper rejected an operation in a transaction."""

    VERSION = "its version is another"
    EXISTS = "it is there already"
    MISSING = "it is not there"
    OTHER = "it was refused"


class Rejected(Exception):
    """ZooKeeper rejected a transaction, so none of its operations were applied.

    `index` is the position of the operation that failed.
    """

    def __init__(self, index: int, reason: Reason, operation: Op) -> None:
        super().__init__(f"znode {operation.path}: {reason.value}")
        self.index = index
        self.reason = reason
        self.operation = operation


class Node(msgspec.Struct, frozen=True):
    """The data and metadata of a znode."""

    data: bytes
    version: int
    owner: int
    """Id of the session that owns an ephemeral znode, or 0 for a persistent znode."""
    born: int  # czxid: the id of the transaction that created the znode


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds."""
    return time.monotonic_ns() // 1_000_000


class ZooKeeperLink:
    """A ZooKeeper client for use by one thread. Signals are delivered on kazoo's threads."""

    def __init__(self, settings: ZooKeeperSettings, on_signal: Callable[[Signal], None]) -> None:
        """Create the client. Raise OSError if the process is out of file descriptors."""
        self.patience_ms = max(100, settings.session_timeout_ms // 3)
        """Timeout for each request."""
        self.session_timeout_ms = settings.session_timeout_ms
        """The session timeout. Holds the negotiated value once the client has connected."""
        self.last_sent_ms = 0
        """Monotonic time at which the last answered request was sent."""
        self._settings = settings
        self._on_signal = on_signal
        self._handler = Handler(settings)
        self._client = self._make_client()
        self._watchers = {signal: self._watcher(signal) for signal in Signal}
        self._closed = False
        self.is_closing = False
        """Any thread may set this, so that requests wait at most `CLOSE_PATIENCE_MS` longer."""
        self._log_wait_ms: int | None = monotonic_ms() + QUIET_START_MS

    @property
    def is_connected(self) -> bool:
        """Whether kazoo considers itself connected. kazoo can be slow to notice a failure."""
        return self._client.connected

    @property
    def session_id(self) -> int:
        """The ZooKeeper session id, or 0 if there is no session."""
        client_id = self._client.client_id
        return 0 if client_id is None else client_id[0]

    @property
    def chroot(self) -> str:
        """The path prefix for all znodes, or an empty string."""
        return self._client.chroot

    def where(self) -> str:
        """Describe each server address and its connection status, for use in error messages."""
        unknown = (
            "connected" if self.is_connected else "not tried yet, or the host name does not resolve"
        )
        reasons = self._handler.reasons
        return ", ".join(
            f"{host}:{port} ({reasons.get(f'{host}:{port}', unknown)})"
            for host, port in self._client.hosts
        )

    def start(self, *, wait_ms: int = 0) -> None:
        """Connect in the background, retrying indefinitely, and wait up to `wait_ms` for it."""
        self._client.start_async().wait(wait_ms / 1000)

    def log_wait(self) -> None:
        """Log once that startup is waiting for ZooKeeper. Call this repeatedly while it waits."""
        due_ms = self._log_wait_ms
        if due_ms is not None and monotonic_ms() >= due_ms and not self.is_connected:
            self._log_wait_ms = None
            _log.info(
                "waiting up to %g s for ZooKeeper at %s",
                self._settings.start_timeout_ms / 1000,
                self.where(),
            )

    def log_join_wait(self) -> None:
        """Log that startup is waiting for objections to the registry, if it does."""
        if wait_ms := self._settings.join_wait_ms:
            text = "this broker is new; waiting %g s in case others report that ZooKeeper lost data"
            _log.info(text, wait_ms / 1000)

    def renew(self) -> None:
        """Replace a disconnected client with a new client and session.

        A server rejects any client that has seen a later zxid than its own, so only a new client
        can connect to a wiped ZooKeeper. This also replaces a client whose thread has crashed.
        """
        if self._closed or self.is_connected:
            return
        try:
            handler = Handler(self._settings)
        except OSError as error:
            _log.warning(
                "cannot create a new ZooKeeper client, so the old one keeps retrying: %s", error
            )
            return
        self._end_client()
        handler.reasons.update(self._handler.reasons)
        self._handler = handler
        self._client = self._make_client()
        self._client.start_async()

    def close(self, *, patience_ms: int = CLOSE_PATIENCE_MS) -> None:
        """Close the session, which deletes its ephemeral znodes.

        If ZooKeeper does not respond within `patience_ms`, leave the session to expire.
        """
        if self._closed:
            return
        self._closed = True
        abort_timer = threading.Timer(patience_ms / 1000, self._handler.abort)
        abort_timer.start()
        try:
            self._end_client()
        finally:
            abort_timer.cancel()
            abort_timer.join()

    # ---- reads --------------------------------------------------------------------------------

    def sync(self, path: str) -> None:
        """Make later reads see all writes committed so far. May raise LinkLost."""
        self._wait(self._client.sync_async(path), path)

    def get(self, path: str, watch: Signal | None = None) -> Node | None:
        """Return a znode, or None if it does not exist, in which case no watch is set.

        May raise LinkLost or RegistryRefused.
        """
        try:
            data, stat = self._wait(self._client.get_async(path, self._watch(watch)), path)
        except NoNodeError:
            return None
        return Node(data, stat.version, stat.ephemeralOwner, stat.czxid)

    def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        """Return the znodes in the order of `paths`, with None for each that does not exist.

        May raise LinkLost or RegistryRefused.
        """
        found: list[Node | None] = []
        for part in batched(paths, PIPELINE, strict=False):
            for path, result in [(path, self._client.get_async(path)) for path in part]:
                try:
                    data, stat = self._wait(result, path)
                    found.append(Node(data, stat.version, stat.ephemeralOwner, stat.czxid))
                except NoNodeError:
                    found.append(None)
        return found

    def owner(self, path: str, watch: Signal | None = None) -> int | None:
        """Return the id of the session that owns an ephemeral znode.

        Return 0 for a persistent znode and None for a missing one. May raise LinkLost.
        """
        stat = self._wait(self._client.exists_async(path, self._watch(watch)), path)
        return None if stat is None else stat.ephemeralOwner

    def children(self, path: str, watch: Signal | None = None) -> tuple[list[str], int] | None:
        """Return a znode's child names and cversion, or None if it does not exist.

        May raise LinkLost.
        """
        try:
            names, stat = self._wait(
                self._client.get_children_async(path, self._watch(watch), include_data=True), path
            )
        except NoNodeError:
            return None
        return names, stat.cversion

    def open_to_world(self, paths: Sequence[str]) -> list[str]:
        """Return the paths whose ACL grants `world` more than read access. May raise LinkLost."""
        found = []
        for part in batched(paths, PIPELINE, strict=False):
            for path, result in [(path, self._client.get_acls_async(path)) for path in part]:
                try:
                    acls, _ = self._wait(result, path)
                except NoNodeError:
                    continue
                if any(_is_open(acl) for acl in acls):
                    found.append(path)
        return found

    # ---- writes -------------------------------------------------------------------------------

    def check_may_create(self) -> None:
        """Raise RegistryRefused if this link's password must not protect a new registry."""
        check_new_password(self._settings.credentials)

    def make_chroot(self) -> None:
        """Create the chroot znode if it does not exist.

        Raises:
            LinkLost: ZooKeeper did not respond.
            RegistryRefused: The chroot's parent does not exist or may not be changed.
        """
        # ZooKeeper checks the parent's ACL first, so it can deny creating a znode that exists.
        if self.owner("/") is not None:
            return
        self.check_may_create()
        try:
            self._wait(self._client.create_async("/"), "/")
        except NodeExistsError:
            return
        except NoNodeError as error:
            parent = self.chroot.rpartition("/")[0]
            raise RegistryRefused(
                f"cannot create the chroot {self.chroot}: its parent {parent} does not exist",
                hint=f"create {parent} with zkCli.sh, or correct the chroot path in --zookeeper",
            ) from error

    def add_credentials(self, credentials: tuple[str, str]) -> None:
        """Authenticate the session with another password too. May raise LinkLost."""
        self._wait(self._client.add_auth_async("digest", ":".join(credentials)), "/")

    def check_digest(self, parent: str, credentials: tuple[str, str]) -> None:
        """Raise RegistryRefused unless the ACL for one of this session's passwords admits it."""
        acl = [ACL(Permissions.ALL, one) for one in _digest_ids(credentials)]
        creation = self._client.create_async(
            f"{parent}/password-check-", acl=acl, ephemeral=True, sequence=True
        )
        path = self._wait(creation, parent)
        try:
            self._wait(self._client.get_async(path), path)
        except RegistryRefused as error:
            raise RegistryRefused(
                "this ZooKeeper hashes passwords in a way that ringlog does not know",
                hint="set DigestAuthenticationProvider.digestAlg to SHA1, SHA-256 or SHA3-256; "
                "nothing was changed",
            ) from error
        finally:
            self._wait(self._client.delete_async(path), path)

    def transfer_rights(self, path: str, new: tuple[str, str], *, closes: bool = True) -> bool:
        """Replace this link's credentials with `new` in a znode's ACL, and keep other entries.

        With `closes`, `new` also replaces an entry that lets anyone write. Return True if the ACL
        now has `new`. May raise LinkLost or RegistryRefused.
        """
        old, new_ids = self._settings.credentials, _digest_ids(new)
        successors = dict(zip(_digest_ids(old), new_ids, strict=True)) if old else {}
        try:
            before, _ = self._wait(self._client.get_acls_async(path), path)
            after = []
            for acl in before:
                ids = new_ids if closes and _is_open(acl) else [successors.get(acl.id, acl.id)]
                after += [ACL(acl.perms, one) for one in ids]
            if after != before:
                self._wait(self._client.set_acls_async(path, after), path)
        except NoNodeError:
            return False
        return any(acl.id in new_ids for acl in after)

    def transact(self, operations: Sequence[Op]) -> list[int]:
        """Apply the operations atomically, and return one number per operation.

        The number is the znode's new version for a `SetData`, and 0 for other operations.

        Raises:
            Rejected: An operation failed, so none were applied.
            LinkLost: ZooKeeper did not respond. The transaction may have been or may yet be
                applied.
            RegistryRefused: The credentials or a quota do not permit an operation.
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

    # ---- internals ----------------------------------------------------------------------------

    def _refuse(self, index: int, error: Exception, operation: Op) -> None:
        """Raise if this operation caused the transaction to fail, and was not just rolled back."""
        if isinstance(error, RolledBackError | RuntimeInconsistency):
            return
        if refusal := self._refusal(error, operation.path):
            raise refusal from error
        reason = Reason.OTHER
        if isinstance(error, BadVersionError):
            reason = Reason.VERSION
        elif isinstance(error, NodeExistsError):
            reason = Reason.EXISTS
        elif isinstance(error, NoNodeError):
            reason = Reason.MISSING
        raise Rejected(index, reason, operation) from error

    def _wait[T](self, result: AsyncResult[T], path: str) -> T:
        sent_ms = monotonic_ms()
        left_ms = self.patience_ms
        # With a long session timeout, a request without an answer would hold up a shutdown.
        while left_ms > CLOSE_PATIENCE_MS and not result.wait(CLOSE_PATIENCE_MS / 1000):
            left_ms = 0 if self.is_closing else left_ms - CLOSE_PATIENCE_MS
        try:
            value = result.get(timeout=left_ms / 1000)
        except KazooTimeoutError as error:
            if self.is_connected:
                self._handler.leave_server()
            raise LinkLost(f"no response within {self.patience_ms} ms") from error
        except NoNodeError, NodeExistsError:
            self.last_sent_ms = sent_ms
            raise
        except KazooException as error:
            lost = LinkLost(f"{type(error).__name__} {error}".strip())
            raise self._refusal(error, path) or lost from error
        self.last_sent_ms = sent_ms
        return value

    def _refusal(self, error: Exception, path: str) -> RegistryRefused | None:
        """Return the error to report if only an operator can remove the cause, else None."""
        znode = f"{self.chroot}{path}"
        match error:
            case NoAuthError():
                return RegistryRefused(
                    f"ZooKeeper denied this broker access to znode {znode}",
                    hint="set zookeeper_auth_file to the credentials that were used to create the "
                    "cluster's znodes",
                )
            case SessionClosedRequireSaslError():
                return RegistryRefused(
                    "ZooKeeper requires authentication, and closed this broker's session",
                    hint="set zookeeper_auth_file, and allow the digest scheme in ZooKeeper's "
                    "enforce.auth.schemes; ringlog does not support SASL",
                )
            case QuotaExceededError():
                return RegistryRefused(
                    f"writing znode {znode} would exceed a ZooKeeper quota",
                    hint="raise the quota with zkCli.sh (listquota, setquota), or delete topics",
                )
            case _:
                return None

    def _watch(self, signal: Signal | None) -> Callable[[WatchedEvent], None] | None:
        return None if signal is None else self._watchers[signal]

    def _watcher(self, signal: Signal) -> Callable[[WatchedEvent], None]:
        """Build the watch callback for a signal.

        Each callback is created once and reused. kazoo keeps watchers in a set, so reading a znode
        twice does not make its watch fire twice.
        """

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
        self._wrap_handshake(client, self._handler)
        return client

    def _end_client(self) -> None:
        if not self.is_connected:
            self._handler.abort()
        try:
            self._client.stop()
            self._client.close()
        except KazooException as error:  # blocked in a DNS lookup; it will exit afterwards
            _log.warning("a ZooKeeper client thread has not stopped yet: %s", error)

    def _wrap_handshake(self, client: KazooClient, handler: Handler) -> None:
        """Limit its time, and capture the negotiated session timeout, which kazoo hides."""
        connection = client._connection  # noqa: SLF001  no public API; covered by a test
        connect = connection._connect  # noqa: SLF001  no public API

        def connect_and_report(host: str, hostip: str, port: int) -> tuple[float, float]:
            with handler.handshake():
                read_timeout_ms, connect_timeout_ms = connect(host, hostip, port)
            self.session_timeout_ms = round(read_timeout_ms * 3 / 2)
            return read_timeout_ms, connect_timeout_ms

        # Patch kazoo's private method. mypy does not allow assigning to a method.
        connection._connect = connect_and_report  # type: ignore[method-assign]  # noqa: SLF001


def once_it_can[T](
    make: Callable[[], T], settings: ZooKeeperSettings, stopping: Callable[[], bool]
) -> T:
    """Call `make`, and retry while it raises OSError for lack of file descriptors.

    A burst of client connections can use up all descriptors for a short time.

    Raises:
        RegistryUnreachable: The start timeout expired, or `stopping()` returned True.
    """
    deadline_ms = monotonic_ms() + settings.start_timeout_ms
    while True:
        try:
            return make()
        except OSError as error:
            if stopping() or monotonic_ms() >= deadline_ms:
                raise RegistryUnreachable(
                    f"cannot create a ZooKeeper client: {error}",
                    hint="raise the broker's open file limit (ulimit -n)",
                ) from error
        time.sleep(RETRY_S)  # noqa: TID251  there is no event for a freed descriptor


def _client(settings: ZooKeeperSettings, handler: Handler) -> KazooClient:
    acl = None
    auth = None
    if settings.credentials is not None:
        user, password = settings.credentials
        acl = [ACL(Permissions.ALL, one) for one in _digest_ids(settings.credentials)]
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


def _digest_ids(credentials: tuple[str, str]) -> list[Id]:
    """Return a password's id under each `digestAlg` of ZooKeeper, which no client can ask for.

    The scheme `auth` would leave the hash to the server, but also grant the TLS certificate.
    """
    user, secret = credentials[0], ":".join(credentials).encode()
    hashes = (hashlib.new(name, secret).digest() for name in ("sha1", "sha256", "sha3_256"))
    return [Id("digest", f"{user}:{base64.b64encode(one).decode()}") for one in hashes]


def check_new_password(credentials: tuple[str, str] | None) -> None:
    """Raise RegistryRefused for a password that could lock everyone out of the znodes."""
    if credentials is not None and not ":".join(credentials).isascii():
        raise RegistryRefused(
            "the password for ZooKeeper has characters outside ASCII, which each server reads in "
            "the encoding of its own locale",
            hint="use only ASCII characters in the user and the password",
        )


def _is_open(acl: ACL) -> bool:
    return acl.id.scheme == "world" and bool(acl.perms & ~Permissions.READ)
