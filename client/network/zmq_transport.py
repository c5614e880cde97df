"""The zmq sockets of one client: what a connection is made with, and what its end is called.

Owns the sockets and their context. Must not know who waits for them, the session or the clock.

Invariants:
    WI1 `send` never waits and never writes part of a message.
    WI2 An end has a reason that a person can act on; it is told once, and the socket is never used
        again.
    WI3 No context exists before the first connection, so that what a fork copies holds none.
    WI4 Frames are copied. pyzmq takes lent ones back by a thread of its own, which ends before the
        last records of a program are sent, and whose lock a fork may copy while it is held.
    WI5 Any byte is a sign of life. zmq counts whole frames only, and would cut a slow link in the
        middle of each large batch: it sends pings, and the kernel is asked what has come.
    WI6 What came before an end can be read, whole. So zmq is told to connect again in `NEVER_MS`,
        long after the socket is closed. Told not to (-1), libzmq 4.3.5 drops it if the endpoint is
        spelled as it would (so over IPv6), and aborts the process if a message is half read.
"""

import contextlib
import socket as sockets
import struct
import threading
from collections.abc import Iterator, Sequence

import zmq

from ringlog.client.network.connection import ACCEPTS, NO_THREAD
from ringlog.client.network.traffic import TCP_INFO, Counted, Traffic, Transit
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.storage.types import Buffer

# Plain integers: an operation on pyzmq's flags runs 1 us of Python, more than a send takes.
AT_ONCE = int(zmq.NOBLOCK)
AT_ONCE_AND_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
READABLE = int(zmq.POLLIN)

SPARE_DESCRIPTORS = 10
"""What a context and its first connection take."""
SPARE_THREADS = 4
"""A context takes two; the last of those that were tried may not be quite gone by then."""
NEVER_MS = (1 << 30) - 1
"""Twelve days; zmq adds up to as much again, in an int."""
HEARTBEAT_MS = 5_000
SILENT_MS = 15_000
SILENT = f"the connection ended: nothing came on it for {SILENT_MS // 1_000} s"
HUNG_UP = "the connection ended: the other side closed it"
TURNED_AWAY = f"{ACCEPTS}, but is no ringlog broker, or has as many as it may (max_connections)"

_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with which the kernel forgets what it has not sent."""
_EVENT = struct.Struct("=HI")
"""Of a monitor: its number and its value."""

_FAILED_EVENTS: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: HUNG_UP,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: TURNED_AWAY,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: f"{ACCEPTS}, but is no ringlog broker",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "refuses this client (authentication)",
    zmq.EVENT_CLOSED: "the connection was closed",
    zmq.EVENT_CONNECT_RETRIED: "the connection could not be made",
}

_open_contexts: "set[zmq.Context[zmq.Socket[bytes]]]" = set()
"""Kept from the garbage collector: there a context waits for ever for sockets that come behind."""


class Wire:
    """One open connection: the socket that talks, and the one that tells what became of it."""

    __slots__ = ("_descriptor", "_traffic", "dealer", "monitor", "owed")

    def __init__(self, dealer: "zmq.Socket[bytes]", monitor: "zmq.Socket[bytes]") -> None:
        self.dealer = dealer
        self.monitor = monitor
        self.owed = 0
        """Messages sent and not answered, awaited or not: a broker answers each at most once."""
        self._descriptor = -1
        self._traffic = Traffic()

    def files(self) -> tuple[int, int]:
        """Descriptors that become readable when `has_message` or `end` may have news.

        Only a change makes them readable: look again after each `send` and each batch of messages.
        """
        found = [socket.getsockopt(zmq.FD) for socket in (self.dealer, self.monitor)]
        assert isinstance(found[0], int)
        assert isinstance(found[1], int)
        return found[0], found[1]

    def send(self, frames: Sequence[Buffer]) -> None:
        """Send one message; it is lost if the connection has ended, of which `ends` tells."""
        last = len(frames) - 1
        try:
            for index, frame in enumerate(frames):
                self.dealer.send(frame, AT_ONCE if index == last else AT_ONCE_AND_MORE)
        except zmq.Again:
            return  # zmq has dropped its only pipe, as it does behind a bad frame
        self.owed += 1
        self._traffic.on_sent(frames)

    def has_message(self) -> bool:
        """Whether a message waits. Costs 1 us, the exception of a read in vain several times that.

        Asking also takes note of what made the descriptor readable.
        """
        return is_readable(self.dealer)

    def receive(self) -> list[Buffer]:
        """The next message; there is one."""
        frames = [self.dealer.recv(AT_ONCE, copy=False)]
        while frames[-1].more:
            frames.append(self.dealer.recv(AT_ONCE, copy=False))
        # Copied: pyzmq swallows a Ctrl-C that comes while the main thread frees a frame.
        message: list[Buffer] = [memoryview(frame.bytes) for frame in frames]
        self.owed = max(0, self.owed - 1)
        self._traffic.on_received(message)
        return message

    def ends(self) -> Iterator[str]:
        """Reasons for which the connection ended, each once, as far as they are known now."""
        while not self.monitor.closed and is_readable(self.monitor):
            fact, _address = self.monitor.recv_multipart(zmq.NOBLOCK)
            event, value = _EVENT.unpack(fact)
            if event == zmq.EVENT_CONNECTED:
                self._descriptor = value
            elif (reason := _FAILED_EVENTS.get(event)) is not None:
                yield reason

    def transit(self, now_ms: int) -> Transit:
        """What is on its way (WI5); nothing, and no silence, where that cannot be told."""
        try:
            with self._copy() as copy:
                info = copy.getsockopt(sockets.SOL_TCP, sockets.TCP_INFO, TCP_INFO.size)
            return self._traffic.look(Counted(*TCP_INFO.unpack(info)), now_ms)
        except (OSError, struct.error):
            return Transit()

    def discard_unsent(self) -> None:
        """Before `close`: not even the kernel is to go on sending."""
        # Once zmq has told of an end, the number may be somebody else's.
        with contextlib.suppress(OSError), self._copy() as copy:
            if not is_readable(self.monitor):
                copy.setsockopt(sockets.SOL_SOCKET, sockets.SO_LINGER, _RESET)

    def _copy(self) -> sockets.socket:
        return sockets.fromfd(self._descriptor, sockets.AF_INET, sockets.SOCK_STREAM)

    def close(self, linger_ms: int) -> None:
        """Give the sockets back; what was sent has `linger_ms` to leave."""
        if not self.dealer.closed:  # by the garbage collector, with a loop that nobody closed
            self.dealer.disable_monitor()
        self.monitor.close(linger=0)
        self.dealer.close(linger=linger_ms)


class WireMaker:
    """Makes connections, all in one zmq context."""

    __slots__ = ("_context", "_handshake_ms")

    def __init__(self, handshake_ms: int) -> None:
        """`handshake_ms`: how long the other side may take to answer zmq's greeting."""
        self._handshake_ms = handshake_ms
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None

    def connect(self, endpoint: str) -> Wire:
        """Begin a connection to `tcp://IP:PORT`. Raises OSError: too few files or threads."""
        # libzmq aborts the process when it runs out of them at the wrong moment.
        if self._context is None:
            _try_threads()
        with contextlib.ExitStack() as spare:
            for _ in range(SPARE_DESCRIPTORS):
                spare.enter_context(sockets.socket())
        with contextlib.ExitStack() as half_made:
            try:
                wire = self._make(endpoint, half_made)
            except zmq.ZMQError as error:
                raise OSError(error.errno, error.strerror) from error
            half_made.pop_all()
        return wire

    def _make(self, endpoint: str, half_made: contextlib.ExitStack) -> Wire:
        if self._context is None:
            self._context = zmq.Context(io_threads=1)
            _open_contexts.add(self._context)
        dealer: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        half_made.enter_context(dealer)
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.IPV6, 1)
        dealer.setsockopt(zmq.RECONNECT_IVL, NEVER_MS)  # WI6
        # What may wait in the socket is bounded above it: by buffer_memory, with LA4, and by what
        # was asked for. A limit here would make `send` fail amid a message.
        dealer.setsockopt(zmq.SNDHWM, 0)
        dealer.setsockopt(zmq.RCVHWM, 0)
        dealer.setsockopt(zmq.MAXMSGSIZE, MAX_FRAME_BYTES)
        dealer.setsockopt(zmq.HANDSHAKE_IVL, self._handshake_ms)
        dealer.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
        dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, 0)  # none (WI5)
        mask = int(zmq.EVENT_CONNECTED)
        for event in _FAILED_EVENTS:
            mask |= event
        monitor = half_made.enter_context(dealer.get_monitor_socket(mask))
        dealer.connect(endpoint)
        return Wire(dealer, monitor)

    @property
    def is_open(self) -> bool:
        """Whether `close` has anything to do."""
        return self._context is not None

    def close(self) -> None:
        """Wait until what lingers has left; every wire is closed. May take as long as that."""
        if self._context is not None:
            self._context.term()
            _open_contexts.discard(self._context)
            self._context = None


def _try_threads() -> None:
    """Raise OSError unless there is room for the threads of a context."""
    if not threading.main_thread().is_alive():
        return  # At the end of a program Python may refuse them, but libzmq gets its own.
    over, started = threading.Event(), list[threading.Thread]()
    try:
        for _ in range(SPARE_THREADS):
            thread = threading.Thread(target=over.wait, name="ringlog-spare", daemon=True)
            thread.start()
            started.append(thread)
    except RuntimeError as error:
        raise OSError(NO_THREAD) from error
    finally:
        over.set()
        for thread in started:
            thread.join()


def is_readable(socket: "zmq.Socket[bytes]") -> bool:
    """Whether a message waits. Asking also takes in what made its descriptor readable."""
    events = socket.getsockopt(zmq.EVENTS)
    assert isinstance(events, int)
    return bool(events & READABLE)
