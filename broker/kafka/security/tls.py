"""TLS for Kafka connections.

OpenSSL works on memory buffers and never sees the socket. A worker can therefore compute the
handshake, and the reactor can close the socket meanwhile.
"""

import ssl
from collections.abc import Callable, Iterable

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.tls import reason_of, server_context
from ringlog.broker.kafka.calls import Disconnect
from ringlog.broker.kafka.security.mechanisms import LoginFailed
from ringlog.storage.types import Buffer

MAX_HANDSHAKE_BYTES = 16 << 10
"""Limit for what a client sends during the handshake, in which it presents no certificate."""

CHUNK_BYTES = 64 << 10
"""The most that is read, or encrypted, at a time. It bounds the buffers of a connection."""

CHUNKS_PER_TURN = 8
HANDSHAKE_RECORD = b"\x16"
"""The first byte that a TLS client sends."""


def load_context(config: BrokerConfig) -> ssl.SSLContext:
    """Read the listener's certificate, or raise ConfigError. This may block on the disk."""
    return server_context(config.kafka_tls_certificate, config.kafka_tls_key, "kafka_tls_key")


class TlsLink:
    """An encrypted stream with the methods of a non-blocking socket."""

    def __init__(
        self, recv: Callable[[int], bytes], send: Callable[[Buffer], int], context: ssl.SSLContext
    ) -> None:
        self._recv, self._send = recv, send
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._handshake_bytes = 0
        self.has_input = False
        """Whether bytes are left from an earlier read, which the selector cannot know."""
        self.unsent = memoryview(b"")
        """Encrypted bytes that the socket has not accepted yet."""
        self._unreported_bytes = 0
        """The number of plain bytes in `unsent`."""

    # -- The handshake -------------------------------------------------------------------

    @property
    def has_begun(self) -> bool:
        """True once the client has sent anything."""
        return self._handshake_bytes > 0

    def receive_handshake(self) -> bool:
        """Read from the socket, and return True if there is input for `compute_handshake`."""
        try:
            data = self._recv(MAX_HANDSHAKE_BYTES - self._handshake_bytes or 1)
        except BlockingIOError:
            return False
        if not data:
            raise EOFError
        if not self.has_begun and not data.startswith(HANDSHAKE_RECORD):
            raise LoginFailed(
                "the client does not use TLS; set security.protocol to SASL_SSL or SSL"
            )
        self._handshake_bytes += len(data)
        if self._handshake_bytes > MAX_HANDSHAKE_BYTES:
            raise LoginFailed(f"the TLS handshake has more than {MAX_HANDSHAKE_BYTES} bytes")
        self._incoming.write(data)
        return True

    def compute_handshake(self) -> bool:
        """Advance the handshake, and return True once it is complete. Runs on a worker."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise LoginFailed(
                f"the TLS handshake failed: {reason_of(error, 'no reason')}"
            ) from None
        self._note_input()  # the first request may have arrived with the handshake's last message
        return True

    def flush(self) -> bool:
        """Write what has been encrypted, and return True if the socket accepted all of it."""
        try:
            while self.unsent or self._outgoing.pending:
                self.unsent = self.unsent or memoryview(self._outgoing.read())
                self.unsent = self.unsent[self._send(self.unsent) :] or memoryview(b"")
        except BlockingIOError:
            return False
        return True

    # -- The stream ----------------------------------------------------------------------

    def recv(self, size_bytes: int) -> bytes:
        """Return up to `size_bytes` decrypted bytes, from one TLS record."""
        # Ask OpenSSL only when it has input: a read that fails costs more than one that succeeds.
        if not self.has_input and not self._fill(may_end=True):
            raise BlockingIOError
        try:
            return self._tls.read(size_bytes)
        except ssl.SSLWantReadError:
            self._check_alerts()
            raise BlockingIOError from None
        finally:
            self._note_input()

    def recv_into(self, buffer: memoryview) -> int:
        """Decrypt into `buffer`, and return the number of bytes, or 0 at the end of the stream."""
        count, chunks = 0, 0
        while count < len(buffer):
            try:
                # The stubs of the standard library lack the form of `read` that takes a buffer.
                size: int = self._tls.read(len(buffer) - count, buffer[count:])  # type: ignore[assignment]
            except ssl.SSLWantReadError:
                self._check_alerts()
                chunks += 1
                if chunks <= CHUNKS_PER_TURN and self._fill(may_end=not count):
                    continue
                if count:
                    break
                self._note_input()
                raise BlockingIOError from None
            if not size:
                break
            count += size
        self._note_input()
        return count

    def _note_input(self) -> None:
        self.has_input = bool(self._incoming.pending or self._tls.pending())

    def _check_alerts(self) -> None:
        if self._outgoing.pending > CHUNK_BYTES:
            raise Disconnect("the client does not read its TLS alerts") from None

    def _fill(self, *, may_end: bool) -> bool:
        try:
            data = self._recv(CHUNK_BYTES)
        except BlockingIOError:
            return False
        if not data and may_end:
            raise EOFError
        return self._incoming.write(data) > 0

    def sendmsg(self, buffers: Iterable[Buffer]) -> int:
        """Encrypt and write the start of `buffers`, and return the number of bytes written.

        Bytes count as written only when the socket has accepted their whole chunk. Until then, the
        caller offers them again and they are not encrypted twice.
        """
        if not self._unreported_bytes:
            chunk = bytearray()
            for buffer in buffers:
                chunk += memoryview(buffer)[: CHUNK_BYTES - len(chunk)]
                if len(chunk) == CHUNK_BYTES:
                    break
            self._unreported_bytes = self._tls.write(chunk)
        if not self.flush():
            raise BlockingIOError
        count, self._unreported_bytes = self._unreported_bytes, 0
        return count
