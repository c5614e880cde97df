"""A `Reply` that lets a wrapper around a handler see the handler's response."""

from collections.abc import Sequence

from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer


class ObservedReply:
    """Passes everything on to another `Reply`. Subclasses extend `send` and `fail`."""

    def __init__(self, reply: Reply) -> None:
        self._reply = reply
        self.sender = reply.sender
        self.user = reply.user

    @property
    def done(self) -> bool:
        """True once the response has been sent."""
        return self._reply.done

    @property
    def is_connected(self) -> bool:
        """False once the request's connection is known to be closed."""
        return self._reply.is_connected

    @property
    def available_bytes(self) -> int:
        """Payload bytes that can be sent to the client now."""
        return self._reply.available_bytes

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        """Send a response with payload frames."""
        self._reply.send(body, frames)

    def send_interim(self, body: Message, frames: Sequence[Buffer]) -> bool:
        """Refuse, so that no response bypasses a subclass that extends only `send`."""
        del body, frames
        return False

    def fail(self, error: BrokerError) -> None:
        """Fail the whole request with `error`."""
        self._reply.fail(error)
