"""Creates a confluent-kafka share consumer that Kafka 4.1 serves.

librdkafka picks a random member id in standard base64. Kafka 4.1.1 lets any id join, but fails the
fetches of one with `+` or `/`. Half of all consumers would get no record, and retry without pause.
"""

import secrets
import socket
import struct
import time
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from confluent_kafka import ShareConsumer

from ringlog.broker.kafka import codec
from ringlog.broker.kafka.messages import share
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid

_VERSION = 1
_RESPONSE_HEADER_BYTES = 5
_NO_TOPIC = "no-such-topic"
"""The subscription until the member id is known. With an assignment, `close` could hang."""


def subscribed(settings: Mapping[str, Any], topic: str) -> ShareConsumer:
    """Return a consumer with any member id, which is enough for ringlog."""
    consumer = ShareConsumer(dict(settings))
    consumer.subscribe([topic])
    return consumer


def joined_consumer(settings: Mapping[str, Any], topic: str) -> ShareConsumer:
    """Return a consumer that has joined its group, on a single broker, with a usable member id."""
    while True:
        client_id = secrets.token_hex(8)
        with ExitStack() as stack:
            consumer = subscribed({**settings, "client.id": client_id}, _NO_TOPIC)
            stack.callback(consumer.close)
            if _member_id(settings["bootstrap.servers"], settings["group.id"], client_id).isalnum():
                consumer.subscribe([topic])
                stack.pop_all()
                return consumer


def _member_id(address: str, group_id: str, client_id: str) -> str:
    """Wait for a client to join, and return its member id, which confluent-kafka does not show."""
    host, _, port = address.rpartition(":")
    request = share.ShareGroupDescribeRequest([group_id])
    # The header has no client id and no tagged fields.
    header = struct.pack(">hhihb", request.api.key, _VERSION, 0, -1, 0)
    body = header + codec.encode(request, _VERSION)
    until_s = time.monotonic() + TIMEOUT_S
    with (
        socket.create_connection((host, int(port)), TIMEOUT_S) as link,
        link.makefile("rb") as stream,
    ):
        while time.monotonic() < until_s:
            link.sendall(len(body).to_bytes(4) + body)
            data = stream.read(int.from_bytes(stream.read(4)))[_RESPONSE_HEADER_BYTES:]
            (group,) = codec.decode(share.ShareGroupDescribeResponse, _VERSION, data).groups
            for member in group.members:
                if member.client_id == client_id:
                    return member.member_id
            time.sleep(0.05)
    raise invalid(f"a share consumer did not join its group at {address}")
