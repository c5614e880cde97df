"""paho's client, with its refusals reported, and with a network loop for any descriptor."""

import contextlib
import selectors
import socket
import threading
from typing import Any

from paho.mqtt import client as paho
from paho.mqtt.enums import MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

TOO_LARGE = 0x95
_FIRST_FAILURE = 0x80
_KEEPALIVE_CHECK_S = 1.0


class Client(paho.Client):
    """Call `start` in place of `connect` and `loop_start`, and `stop` at the end."""

    def _packet_handle(self) -> MQTTErrorCode:
        """Pass every refusal of a message to `on_publish`. paho has no public way to do that.

        It ignores the reason in a PUBREC, so a refused QoS 2 message would count as stored. It also
        takes Mosquitto's reason for an oversized message for a protocol error.
        """
        kind, packet = self._in_packet["command"] & 0xF0, self._in_packet["packet"]
        if kind not in (paho.PUBACK, paho.PUBREC) or len(packet) < 3 or packet[2] < _FIRST_FAILURE:
            return super()._packet_handle()
        packet_id, code = int.from_bytes(packet[:2]), packet[2]
        known_in = PacketTypes.DISCONNECT if code == TOO_LARGE else PacketTypes.PUBACK
        reason = ReasonCode(known_in, identifier=code)
        properties = Properties(PacketTypes.PUBACK)  # type: ignore[no-untyped-call]  # paho omits the types
        with self._out_message_mutex:
            if packet_id not in self._out_messages:
                return MQTTErrorCode.MQTT_ERR_SUCCESS
            return self._do_on_publish(packet_id, reason, properties)

    def start(self, host: str, port: int, **options: Any) -> None:
        """Connect, and serve the connection on a thread.

        paho's own thread uses `select`, which fails once the process has 1,024 open files.
        """
        self._woken, self._waker = socket.socketpair()
        self._waker.setblocking(False)  # noqa: FBT003 it takes no keyword
        self.on_socket_register_write = self._wake  # paho then leaves all writing to the thread
        try:
            self.connect(host, port, **options)
        except BaseException:
            self._close_waker()
            raise
        self._server = threading.Thread(target=self._serve, name="ringlog-pubsub-mqtt", daemon=True)
        self._server.start()

    @property
    def is_open(self) -> bool:
        """Whether the broker has accepted the connection, and it has not ended."""
        return self.is_connected() and self._server.is_alive()

    def stop(self) -> None:
        """Send what is queued, and disconnect."""
        self.disconnect()
        self._server.join()
        self._close_waker()

    def _close_waker(self) -> None:
        self._woken.close()
        self._waker.close()

    def _wake(self, *_: object) -> None:
        with contextlib.suppress(OSError):  # the thread has enough wake-ups, or has ended
            self._waker.send(b"\0")

    def _serve(self) -> None:
        connection: Any = self.socket()
        with contextlib.closing(connection), selectors.DefaultSelector() as selector:
            selector.register(self._woken, selectors.EVENT_READ)
            selector.register(connection, selectors.EVENT_READ)
            while self.socket() is not None:
                writes = selectors.EVENT_WRITE if self.want_write() else 0
                selector.modify(connection, selectors.EVENT_READ | writes)
                for key, events in selector.select(_KEEPALIVE_CHECK_S):
                    if key.fileobj is self._woken:
                        self._woken.recv(4096)
                    elif events & selectors.EVENT_READ:
                        self.loop_read()
                if self.want_write():
                    self.loop_write()
                self.loop_misc()
