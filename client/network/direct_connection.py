"""A blocking connection to a broker, for one request at a time on the caller's own thread.

A ZeroMQ socket passes each message through another thread in each direction, and cannot be used by
two threads. This class writes the few bytes of an unencrypted DEALER itself, as ZMTP 3.1 (RFC 37)
defines them. Pings are skipped, because a broker takes any request as a sign of life.
"""

import socket
import struct
from collections.abc import Sequence

from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.framing import MalformedFrame

TIMEOUT_MS = 100
"""Time limit for connecting, and for a request. Its last read may take that long again."""

MAX_FRAME_BYTES = 64 << 10
_READ_BYTES = 4096

_MORE, _LONG, _COMMAND = 1, 2, 4
_LONG_PREFIX = struct.Struct(">BQ")
_GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")
_READY = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER"


class DirectConnection:
    """Connects on the first request. It must be closed after any exception."""

    __slots__ = ("_endpoint", "_received", "_socket", "is_connected")

    def __init__(self, endpoint: str) -> None:
        """`endpoint` is `tcp://IP:PORT`."""
        host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
        self._endpoint = (host.strip("[]"), int(port))
        self._received = b""
        self._socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self.is_connected = False

    def __del__(self) -> None:
        if hasattr(self, "_socket"):  # a Ctrl-C can leave the connection without an owner
            self.close()

    def request(self, frames: Sequence[bytes]) -> bytes:
        """Send a message, and return a response that has one frame.

        Raises:
            OSError: The connection failed or timed out. Nothing was sent unless `is_connected`.
            MalformedFrame: The peer sent something else.
        """
        until_ms = monotonic_ms() + TIMEOUT_MS
        if not self.is_connected:
            self._connect(until_ms)
        *others, last = frames
        parts = [_LONG_PREFIX.pack(_LONG | _MORE, len(frame)) + frame for frame in others]
        self._socket.sendall(b"".join([*parts, _LONG_PREFIX.pack(_LONG, len(last)), last]))
        flags, frame = self._read_frame(until_ms)
        while flags & _COMMAND:
            flags, frame = self._read_frame(until_ms)
        if flags & _MORE:
            raise MalformedFrame("the response has a payload")
        return frame

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._socket.close()

    def _connect(self, until_ms: int) -> None:
        self._socket.settimeout(TIMEOUT_MS / 1000)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect(self._endpoint)
        self._socket.sendall(b"%b%c%c%b" % (_GREETING, _COMMAND, len(_READY), _READY))
        self._read(len(_GREETING), until_ms)
        flags, frame = self._read_frame(until_ms)
        if not (flags & _COMMAND and frame.startswith(b"\x05READY")):
            raise MalformedFrame("the peer did not complete the handshake")
        self.is_connected = True

    def _read_frame(self, until_ms: int) -> tuple[int, bytes]:
        flags, size = self._read(2, until_ms)
        if flags & _LONG:
            size = int.from_bytes(b"%c%b" % (size, self._read(7, until_ms)))
        if size > MAX_FRAME_BYTES:
            raise MalformedFrame(f"a frame has {size} bytes")
        return flags, self._read(size, until_ms)

    def _read(self, size: int, until_ms: int) -> bytes:
        while len(self._received) < size:
            if monotonic_ms() > until_ms:
                raise TimeoutError
            if not (data := self._socket.recv(_READ_BYTES)):
                raise ConnectionResetError
            self._received += data
        data, self._received = self._received[:size], self._received[size:]
        return data
