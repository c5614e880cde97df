"""Which connections are open, how many may be, and hanging up on those that do not belong.

Owns descriptors' numbers, not the descriptors: ZeroMQ holds those and has no call to end one
connection, so this ends them through a copy. Must not know ZeroMQ.

Invariants:
    CN1 At most `most` connections stay open, however many are dialled, and `spare` more that have
        greeted as coordinators: groups of who is connected stand still without those. Who has not
        said yet what it is holds a spare place for `GREETING_MS`, and until a newer one needs it.
    CN2 A connection that sends nothing for `silent_ms` is ended. Not by ZeroMQ's heartbeats,
        which count whole frames and would cut a slow link amid each large one; and a stranger whose
        first byte is a length, such as an HTTP client, passes for a ZMTP/1.0 peer, which has none.
    CN3 A number that meanwhile belongs to something else is left alone, unless that is a
        connection of the same listener. With no descriptor left for a copy the number itself is
        used, just after it was looked at: else nobody could be ended when that is needed most.
    CN4 A peer counts as connected until the connection it was heard on ends. One that is heard
        only after its number has gone to another connection lasts as long as that one.
    CN5 `end_deaf` ends no connection on which bytes still leave, however few.
    CN6 One that has taken `TAKER_BYTES` may be silent for `taker_ms`, if that is longer: pings may
        wait behind those, in buffers that nobody here sees, and then only its own are heard.

Source: security advisory GHSA-25wp-cf8g-938m on ZMTP/1.0 peers.
"""

import contextlib
import errno
import logging
import socket
from collections.abc import Iterable, Iterator

import msgspec

from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.client.network.traffic import TCP_INFO, Counted
from ringlog.client.protocol.framing import MalformedFrame, decode_body, decode_request
from ringlog.client.protocol.messages import ApiKey, VersionsRequest

_NOTHING = Counted(0, 0, 0, 0, 0)
"""Of a number that is no connection's."""

TAKER_BYTES = 16_384
"""Enough to hold pings up on a slow link."""

HANDSHAKE_BYTES = 256
"""More than what ZeroMQ itself says on a connection before either side says anything."""

COORDINATOR_ID = "ringlog-coordinator"
"""Client id of the client inside a broker."""

COORDINATOR_PLACES = 32
"""Twice as many as there can be coordinators at a time."""

GREETING_MS = 1_000

_greetings = msgspec.msgpack.Decoder(VersionsRequest)
_log = logging.getLogger(__name__)


class Connections:
    """Connections of one listener. Used by the reactor thread only."""

    def __init__(
        self,
        *,
        most: int,
        silent_ms: int,
        taker_ms: int = 0,
        spare: int = 0,
        limited_by: str = "max_connections",
    ) -> None:
        self.most = most
        self._limited_by = limited_by
        self.port = 0
        """Port of the listener; 0 before it listens."""
        self.refused = 0
        self.strangers = 0
        self.flooders = 0
        self._silent_ms = silent_ms
        self._taker_ms = taker_ms
        self._open: dict[int, list[bytes]] = {}
        """Who was heard on each."""
        self._descriptors: dict[bytes, int] = {}
        self._spare = spare
        self._on_trial: dict[int, int] = {}
        """Those in spare places that have not greeted, oldest first, and until when they may."""
        self._coordinators: set[int] = set()
        """Those that have."""
        self._limited = LimitedLog(_log)

    def __len__(self) -> int:
        """Connections open, those just ended included until ZeroMQ has noticed."""
        return len(self._open)

    def opened(self, descriptor: int, now_ms: int) -> None:
        """A connection was accepted; over the cap it is on trial, or ended at once (CN1)."""
        self._open.setdefault(descriptor, [])
        taken = len(self._on_trial) + len(self._coordinators)
        if len(self._open) - taken > self.most:
            self._on_trial[descriptor] = now_ms + GREETING_MS
            if taken >= self._spare:
                self._refuse(next(iter(self._on_trial)), now_ms)

    def judge(self, descriptor: int, header: memoryview, now_ms: int) -> None:
        """End a connection that is on trial, unless its first message is a coordinator's."""
        if descriptor not in self._on_trial:
            return
        if _greets_as_coordinator(header):
            del self._on_trial[descriptor]
            self._coordinators.add(descriptor)
        else:
            self._refuse(descriptor, now_ms)

    def end_trials(self, now_ms: int, *, at_once: bool = False) -> None:
        """End those over the cap that have not greeted in time, or with `at_once` by now."""
        for descriptor, until_ms in list(self._on_trial.items()):
            if at_once or now_ms >= until_ms:
                self._refuse(descriptor, now_ms)

    def _refuse(self, descriptor: int, now_ms: int) -> None:
        del self._on_trial[descriptor]
        if self._hang_up(descriptor):
            self.refused += 1
            self._limited.log(
                "refused connections",
                logging.WARNING,
                now_ms,
                "closed a new connection: %d are open (%s)",
                self.most,
                self._limited_by,
            )

    def closed(self, descriptor: int) -> None:
        """A connection has ended."""
        self._on_trial.pop(descriptor, None)
        self._coordinators.discard(descriptor)
        for peer in self._open.pop(descriptor, ()):
            del self._descriptors[peer]

    def heard(self, peer: bytes, descriptor: int) -> None:
        """A message of `peer` has come on a connection, which may have ended since (CN4)."""
        if peer not in self._descriptors and descriptor in self._open:
            self._descriptors[peer] = descriptor
            self._open[descriptor].append(peer)

    def is_connected(self, peer: bytes) -> bool:
        """Whether it was heard on a connection that is open."""
        return peer in self._descriptors

    def received_bytes(self, descriptor: int) -> int:
        """How much has come on a connection; 0 where the number is no connection's.

        Cheap, so the number is not asked whose it is by now: hanging up asks (CN3).
        """
        try:
            # Kind given: nothing is asked of the number, which stays ZeroMQ's.
            borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=descriptor)
        except OSError:
            return 0
        try:
            return _counted(borrowed).received_bytes
        except OSError:
            return 0
        finally:
            borrowed.detach()

    def end_silent(self, now_ms: int) -> None:
        """End connections that have sent nothing for too long (CN2)."""
        for descriptor in list(self._open):
            counted = self._ask(descriptor)
            limit_ms = self._silent_ms
            if counted.acked_bytes >= TAKER_BYTES:
                limit_ms = max(limit_ms, self._taker_ms)
            if counted.since_received_ms >= limit_ms and self._hang_up(descriptor):
                self.strangers += 1
                self._limited.log(
                    "silent connections",
                    logging.INFO,
                    now_ms,
                    "closed a connection that sent nothing for %d ms: a stranger, or it hangs",
                    limit_ms,
                )

    def end_deaf(self, peers: Iterable[bytes], now_ms: int) -> None:
        """End the connections of those of `peers`, for whom replies wait, that take nothing."""
        # Two heartbeats: on a connection that is only idle one leaves in that time.
        deaf_ms = self._silent_ms // 2
        for peer in peers:
            descriptor = self._descriptors.get(peer, -1)
            if self._ask(descriptor).since_sent_ms >= deaf_ms and self._hang_up(descriptor):
                self._limited.log(
                    "deaf connections",
                    logging.WARNING,
                    now_ms,
                    "closed a connection that took nothing of its replies for %d ms, while half "
                    "of max_outbound_bytes is in use",
                    deaf_ms,
                )

    def end_stranger(self, descriptor: int, now_ms: int) -> None:
        """End a connection on which nothing sensible was said in time, or too much else."""
        came_bytes = self.received_bytes(descriptor)
        if self._hang_up(descriptor):
            self.strangers += 1
            self._limited.log(
                "strangers",
                logging.INFO,
                now_ms,
                "closed a connection on port %d, which is for other brokers: %s",
                self.port,
                _seen(came_bytes),
            )

    def end_flooder(
        self, descriptor: int, waiting_bytes: int, limit_bytes: int, now_ms: int
    ) -> None:
        """End a connection of which more waits to be read than may."""
        if self._hang_up(descriptor):
            self.flooders += 1
            self._limited.log(
                "flooding connections",
                logging.WARNING,
                now_ms,
                "closed a connection: %d bytes that it sent wait to be read, the limit is %d "
                "(max_session_bytes + max_message_bytes + 1 MiB); let the client have less under "
                "way (buffer_memory of a producer), or raise max_session_bytes",
                waiting_bytes,
                limit_bytes,
            )

    def turn_away(self, descriptor: int, now_ms: int) -> None:
        """End a new connection, for too much waits of those that have ended."""
        if self._hang_up(descriptor):
            self.refused += 1
            self._limited.log(
                "connections turned away",
                logging.WARNING,
                now_ms,
                "closed a new connection: more than max_request_bytes that ended connections sent "
                "wait to be read",
            )

    def _ask(self, descriptor: int) -> Counted:
        with self._copy_of(descriptor) as connection:
            return _NOTHING if connection is None else _counted(connection)

    def _hang_up(self, descriptor: int) -> bool:
        with self._copy_of(descriptor) as connection:
            if connection is None:
                return False
            with contextlib.suppress(OSError):  # the peer has just hung up itself
                connection.shutdown(socket.SHUT_RDWR)
            return True

    @contextlib.contextmanager
    def _copy_of(self, descriptor: int) -> Iterator[socket.socket | None]:
        """The connection behind a number, or None when it is none of this listener (CN3)."""
        with contextlib.ExitStack() as stack:
            ours = None
            with contextlib.suppress(OSError, IndexError, TypeError):
                connection = _reach(descriptor, stack)
                connection.getpeername()
                if connection.getsockname()[1] == self.port:
                    ours = connection
            yield ours


def _greets_as_coordinator(header: memoryview) -> bool:
    with contextlib.suppress(MalformedFrame):
        request = decode_request(header)
        if request.api_key == ApiKey.VERSIONS:
            return decode_body(request.body, _greetings).client_name == COORDINATOR_ID
    return False


def _reach(descriptor: int, stack: contextlib.ExitStack) -> socket.socket:
    """The socket behind a number until `stack` ends: by a copy, if one can be made (CN3)."""
    try:
        descriptor = socket.dup(descriptor)
        stack.callback(socket.close, descriptor)
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
    connection = socket.socket(fileno=descriptor)
    stack.callback(connection.detach)
    return connection


def _seen(came_bytes: int) -> str:
    if came_bytes == 0:
        return "nothing was said on it; somebody looked whether the port is open, or hangs"
    if came_bytes <= HANDSHAKE_BYTES:
        return (
            f"{came_bytes} bytes came, a handshake that was not finished in time; a broker that "
            f"was stopped or is busy, which dials again, or no broker"
        )
    return (
        f"{came_bytes} bytes came and no greeting of a broker; clients belong on the port of "
        f"--listen"
    )


def _counted(connection: socket.socket) -> Counted:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    return Counted(*TCP_INFO.unpack(info))
