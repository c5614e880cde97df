"""The kombu transport.

Messages are delivered only on the thread that drains the connection, or on Celery's event loop.
"""

import time
from typing import Any
from weakref import WeakSet

from kombu.transport import virtual

from ringlog.celery.channel import Channel
from ringlog.celery.errors import OnStandby, Unavailable
from ringlog.celery.hub import Hub
from ringlog.celery.ignored_options import refuse_unsafe_options, warn_of_ignored_options
from ringlog.celery.options import DEFAULT_PORT, options_of
from ringlog.celery.waker import Waker
from ringlog.client import DeliveryExpired, NoBrokerReachable

DELIVERY_SLICE_S = 0.005
"""After this long, Celery's event loop gets a turn, in which it sends the acks."""

_failed_publishers: WeakSet[Any] = WeakSet()
"""The connections that kombu is reopening for a message. It replaces their transports to do so."""


class Transport(virtual.Transport):
    """`ringlog://HOST:PORT[/PREFIX]`."""

    Channel = Channel
    default_port = DEFAULT_PORT
    driver_type = driver_name = "ringlog"
    connection_errors = (
        *virtual.Transport.connection_errors,
        NoBrokerReachable,
        DeliveryExpired,
        OnStandby,
    )
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.options = options_of(client)
        self.waker = Waker()
        self._loop: Any = None

    def note_failed_publish(self) -> None:
        """Make a failure to reconnect a `DeliveryExpired` too, since it ends the publishing."""
        _failed_publishers.add(self.client)

    def establish_connection(self) -> Any:
        """Check that a broker is connected."""
        refuse_unsafe_options(self.client)
        warn_of_ignored_options(self.client)
        try:
            Hub.of(self.options).link.connect()
        except NoBrokerReachable as error:
            if self.client in _failed_publishers:
                raise Unavailable(error.cause, hint=error.hint) from error
            raise
        _failed_publishers.discard(self.client)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Close all channels."""
        super().close_connection(connection)
        if self._loop is not None:
            self._loop.remove(self.waker.fileno())
            self._loop = None
        self.waker.close()

    def _deliver_one(self) -> bool:
        # Celery opens the channel for control commands after that for tasks, so it comes first.
        return any(channel.deliver_one() for channel in self.channels[::-1])

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message, or raise TimeoutError."""
        del connection
        self.waker.fileno()
        until_s = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            left_s = None if until_s is None else until_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise TimeoutError
            self.waker.wait(left_s)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver messages on Celery's event loop."""
        del connection
        self._loop = loop
        loop.add_reader(self.waker.fileno(), self._on_readable)
        self.waker.wake()

    def _on_readable(self) -> None:
        self.waker.clear()
        until_s = time.monotonic() + DELIVERY_SLICE_S
        while self._deliver_one():
            if time.monotonic() > until_s:
                self.waker.wake()
                return
