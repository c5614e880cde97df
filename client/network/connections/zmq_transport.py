"""A client's ZeroMQ sockets and context.

- `send` never blocks and never writes a partial message.
- A disconnect is reported once, with a readable reason, and the socket is not used again.
- The context is created on the first connect, so that an unused client is safe to fork.
- Sent frames are copied. pyzmq releases zero-copy frames on its own thread, which stops before the
  last records are sent at exit, and whose lock a fork may copy while it is held.
- Any received byte shows that the peer is alive, so liveness comes from the kernel's counters.
  ZeroMQ sends the pings, but its heartbeat timeout is disabled on Linux. That timeout counts only
  whole frames, and would drop a slow connection in the middle of a large batch.
- Messages received before a disconnect must stay readable, so reconnects are postponed by
  `NEVER_MS` instead of disabled. With a reconnect interval of -1, libzmq 4.3.5 discards them if the
  endpoint matches its own spelling (as with IPv6), and aborts if a message is half read.
"""

import contextlib
import functools
import socket as sockets
import struct
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

import zmq
import zmq.backend

from ringlog.client.network.connections.connection import ACCEPTS, KEY_REFUSED, NO_THREAD
from ringlog.client.network.connections.traffic import Traffic, TransferState
from ringlog.client.network.cross_platform import DISCARD_ON_CLOSE
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.client.runtime.credentials import CURVE_BYTES
from ringlog.client.runtime.green import call_blocking
from ringlog.storage.portable import HAS_TCP_INFO, tcp_counters
from ringlog.storage.types import Buffer

# Plain integers: an operation on pyzmq's enum flags takes 1 us, which is longer than a send.
NOBLOCK = int(zmq.NOBLOCK)
NOBLOCK_SNDMORE = int(zmq.NOBLOCK | zmq.SNDMORE)
READABLE = int(zmq.POLLIN)

send_copy: Callable[[zmq.Socket[bytes], Buffer, int], object] = zmq.backend.Socket.send
"""`Socket.send(frame, flags)` without pyzmq's Python wrapper, which only adds unused options."""

LARGE_BYTES = 256 << 10
"""A received frame of this size is not copied."""
KEPT_BYTES = 24 << 20
"""glibc keeps twice this much free memory in an arena. See `keep_freed_memory`."""
SPARE_DESCRIPTORS = 10
"""The number of file descriptors needed by a context and its first connection."""
SPARE_THREADS = 4
"""A context needs two threads. The margin covers test threads that have not fully exited yet."""
NEVER_MS = (1 << 30) - 1
"""About twelve days. ZeroMQ adds up to the same amount as jitter, and the sum must fit in an int.
"""
HEARTBEAT_MS = 5_000
SILENT_MS = 15_000
SILENT = f"the connection was closed after receiving nothing for {SILENT_MS // 1_000} s"
LOST_PATH = "the connection was closed because its packets no longer get through"
HUNG_UP = "the connection was closed by the peer"
HANDSHAKE_REFUSED = f"{ACCEPTS}, but is not a ringlog broker or has reached max_connections"

NOT_A_BROKER = f"{ACCEPTS}, but is not a ringlog broker"
CANNOT_AUTHENTICATE = "the broker cannot check keys: it is starting, or cannot read its users"
_UNKNOWN_KEY = 400
"""The ZAP status of a refused key."""

_EVENT = struct.Struct("=HI")
"""The layout of a socket monitor event: its number and its value."""

_FAILED_EVENTS: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: HUNG_UP,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: HANDSHAKE_REFUSED,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: NOT_A_BROKER,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: CANNOT_AUTHENTICATE,
    zmq.EVENT_CLOSED: "the connection was closed",
    zmq.EVENT_CONNECT_RETRIED: "the connection could not be made",
}

_open_contexts: set[zmq.Context[zmq.Socket[bytes]]] = set()
"""Keeps contexts from being garbage-collected, which would block forever on their open sockets."""


@functools.cache
def keep_freed_memory() -> None:
    """Stop glibc from returning the memory of each large frame and value to the system.

    That costs a page fault for every 4 KiB, twice. Freeing one large block, which is never touched,
    raises glibc's dynamic thresholds (see M_MMAP_THRESHOLD in mallopt(3)). Unlike `mallopt`, this
    leaves alone a process that has set them, and does nothing with other allocators.
    """
    bytes(KEPT_BYTES)


class ReceivedFrames:
    """Keeps the large frames that are in use, so that the thread which received them frees them.

    pyzmq swallows a Ctrl-C that arrives while the main thread frees a frame.
    """

    __slots__ = ("_frames", "_unused_count")

    def __init__(self) -> None:
        self._frames: list[zmq.Frame] = []
        # The reference count of an object that only a list holds depends on the Python version.
        (self._unused_count,) = map(sys.getrefcount, [object()])

    def view(self, frame: zmq.Frame) -> memoryview:
        """Return the contents of a frame. A small one is copied."""
        if len(frame) < LARGE_BYTES:
            return memoryview(frame.bytes)
        keep_freed_memory()
        self._frames.append(frame)
        return memoryview(frame).toreadonly()  # type: ignore[arg-type]  # it is a buffer

    def free_unused(self) -> None:
        """Free the frames of which no view is left."""
        if self._frames:
            counts = list(map(sys.getrefcount, self._frames))
            pairs = zip(self._frames, counts, strict=True)
            self._frames = [frame for frame, count in pairs if count > self._unused_count]

    def clear(self) -> None:
        """Let go of all frames. Those in use stay valid."""
        self._frames = []


class Transport:
    """One open connection: a DEALER socket and the monitor socket that reports its events."""

    __slots__ = (
        "_descriptor",
        "_received",
        "_traffic",
        "dealer",
        "endpoint",
        "keys",
        "monitor",
        "outstanding",
    )

    def __init__(
        self,
        dealer: zmq.Socket[bytes],
        monitor: zmq.Socket[bytes],
        extra_bytes: int = 0,
        endpoint: str = "",
        keys: Sequence[tuple[int, bytes]] = (),
        received: ReceivedFrames | None = None,
    ) -> None:
        self._received = received or ReceivedFrames()
        self.keys = keys
        self.endpoint = endpoint
        self.dealer = dealer
        self.monitor = monitor
        self.outstanding = 0
        """The number of messages sent without a final response yet.

        `receive` takes each message for one. Its caller corrects that for an interim response.
        """
        self._descriptor = -1
        self._traffic = Traffic(extra_bytes)

    def descriptors(self) -> tuple[int, int]:
        """Return the descriptors that signal a change in `has_message` or `disconnect_reasons`.

        They are edge-triggered, so check again after each `send` and each batch of received
        messages.
        """
        found = [socket.getsockopt(zmq.FD) for socket in (self.dealer, self.monitor)]
        assert isinstance(found[0], int)
        assert isinstance(found[1], int)
        return found[0], found[1]

    def send(self, frames: Sequence[Buffer]) -> None:
        """Send one message, or silently drop it if the connection has closed."""
        last = len(frames) - 1
        try:
            for index, frame in enumerate(frames):
                send_copy(self.dealer, frame, NOBLOCK if index == last else NOBLOCK_SNDMORE)
        except zmq.Again:
            return  # ZeroMQ has dropped the socket's only pipe, as it does after a bad frame
        self.outstanding += 1
        self._traffic.on_sent(frames)

    def has_message(self) -> bool:
        """Return True if a message is waiting, and reset the descriptor's readiness.

        This takes 1 us, several times less than the exception from a failed read.
        """
        return is_readable(self.dealer)

    def receive(self) -> list[Buffer]:
        """Return the frames of the next message, which must already be waiting."""
        self._received.free_unused()
        message: list[Buffer] = []
        more = True
        while more:
            frame = self.dealer.recv(NOBLOCK, copy=False)
            message.append(self._received.view(frame))
            more = frame.more
        self.outstanding = max(0, self.outstanding - 1)
        self._traffic.on_received(message)
        return message

    def disconnect_reasons(self) -> Iterator[str]:
        """Read the pending monitor events, and yield a reason for each failure."""
        while not self.monitor.closed and is_readable(self.monitor):
            fact, _address = self.monitor.recv_multipart(zmq.NOBLOCK)
            event, value = _EVENT.unpack(fact)
            if event == zmq.EVENT_CONNECTED:
                self._descriptor = value
            elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and value == _UNKNOWN_KEY:
                yield KEY_REFUSED
            elif (reason := _FAILED_EVENTS.get(event)) is not None:
                yield reason

    def transit(self, now_ms: int) -> TransferState:
        """Return the transfer state, or an idle state if the kernel's counters are unavailable."""
        if not HAS_TCP_INFO:
            return TransferState()
        try:
            with self._copy() as copy:
                counters = tcp_counters(copy)
        except OSError:
            counters = None
        return TransferState() if counters is None else self._traffic.update(counters, now_ms)

    def discard_unsent(self) -> None:
        """Make the kernel discard unsent data when the socket closes. Call before `close`."""
        # After a monitor event, the descriptor may have been closed and reused for another socket.
        with contextlib.suppress(OSError), self._copy() as copy:
            if not is_readable(self.monitor):
                copy.setsockopt(sockets.SOL_SOCKET, sockets.SO_LINGER, DISCARD_ON_CLOSE)

    def _copy(self) -> sockets.socket:
        return sockets.fromfd(self._descriptor, sockets.AF_INET, sockets.SOCK_STREAM)

    def close(self, linger_ms: int) -> None:
        """Close both sockets, allowing `linger_ms` for queued messages to be sent."""
        if not self.dealer.closed:  # the garbage collector closes it if its loop was abandoned
            self.dealer.disable_monitor()
        self.monitor.close(linger=0)
        self.dealer.close(linger=linger_ms)


class TransportFactory:
    """Creates a client's transports in one shared ZeroMQ context."""

    __slots__ = ("_context", "_handshake_ms", "_ping_ms", "_received")

    def __init__(self, handshake_ms: int, ping_ms: int = HEARTBEAT_MS) -> None:
        """`handshake_ms` is the timeout for the ZMTP handshake, and `ping_ms` the ping interval."""
        self._ping_ms = min(ping_ms, HEARTBEAT_MS)
        self._handshake_ms = handshake_ms
        self._received = ReceivedFrames()
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None

    def connect(self, endpoint: str, keys: Sequence[tuple[int, bytes]] = ()) -> Transport:
        """Start connecting to `tcp://IP:PORT`, with the socket options for encryption, if any.

        Raises:
            OSError: The process is out of descriptors or threads.
        """
        # Check first, because libzmq can abort the process when it runs out of either.
        if self._context is None:
            _try_threads()
        with contextlib.ExitStack() as spare:
            for _ in range(SPARE_DESCRIPTORS):
                spare.enter_context(sockets.socket())
        with contextlib.ExitStack() as half_made:
            try:
                transport = self._make(endpoint, keys, half_made)
            except zmq.ZMQError as error:
                raise OSError(error.errno, error.strerror) from error
            half_made.pop_all()
        return transport

    def _make(
        self, endpoint: str, keys: Sequence[tuple[int, bytes]], half_made: contextlib.ExitStack
    ) -> Transport:
        if self._context is None:
            self._context = zmq.Context(io_threads=1)
            _open_contexts.add(self._context)
        dealer: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        half_made.enter_context(dealer)
        extra_bytes = CURVE_BYTES if keys else 0
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.IPV6, 1)
        dealer.setsockopt(zmq.RECONNECT_IVL, NEVER_MS)  # -1 can drop messages in libzmq 4.3.5
        # A high-water mark would make `send` fail in the middle of a message. The queues are
        # already bounded by buffer_memory, by closing connections with expired payloads, and by
        # request sizes.
        dealer.setsockopt(zmq.SNDHWM, 0)
        dealer.setsockopt(zmq.RCVHWM, 0)
        dealer.setsockopt(zmq.MAXMSGSIZE, MAX_FRAME_BYTES + extra_bytes)
        for option, key in keys:
            dealer.setsockopt(option, key)
        dealer.setsockopt(zmq.HANDSHAKE_IVL, self._handshake_ms)
        dealer.setsockopt(zmq.HEARTBEAT_IVL, self._ping_ms)
        # ZeroMQ's timeout ignores partial frames, so it is only a fallback.
        dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, 0 if HAS_TCP_INFO else SILENT_MS)
        mask = int(zmq.EVENT_CONNECTED)
        for event in _FAILED_EVENTS:
            mask |= event
        monitor = half_made.enter_context(dealer.get_monitor_socket(mask))
        dealer.connect(endpoint)
        return Transport(dealer, monitor, extra_bytes, endpoint, keys, self._received)

    @property
    def is_open(self) -> bool:
        """True if the context exists and needs to be closed."""
        return self._context is not None

    def close(self) -> None:
        """Terminate the context, waiting for lingering messages. Close all transports first."""
        self._received.clear()
        if self._context is not None:
            # This also waits for a direct connection, which another greenlet may have to close.
            call_blocking(self._context.term)
            _open_contexts.discard(self._context)
            self._context = None


def _try_threads() -> None:
    """Raise OSError if the process cannot start enough threads for a ZeroMQ context."""
    if not threading.main_thread().is_alive():
        return  # At exit Python may refuse new threads, but libzmq can still start its own.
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


def is_readable(socket: zmq.Socket[bytes]) -> bool:
    """Return True if a message is waiting, and reset the descriptor's readiness."""
    events = socket.getsockopt(zmq.EVENTS)
    assert isinstance(events, int)
    return bool(events & READABLE)
