"""Messages that are larger than the broker's limit.

The chunks are stored beside the topic, and the topic gets an empty message that refers to them.
Subscriptions, acks, retries and dead letters therefore deal with one ordinary message. Its property
`ringlog.chunks` holds the body's SHA-256 in hex and the backend's reference to each chunk,
separated by spaces.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterator

import msgspec

from ringlog.client.fetch.parsed_values import CHUNKS_HEADER
from ringlog.pubsub.backend import Backend, Delivery
from ringlog.pubsub.errors import SchemaError
from ringlog.pubsub.names import Topic

CHUNKS_PROPERTY = CHUNKS_HEADER
MAX_MESSAGE_BYTES = 256_000_000

_CHUNK_BYTES = 4_000_000
_DIGITS = 18


def _store_of(topic: Topic) -> Topic:
    """Return where a topic's chunks are. Its dead-letter topics use the same place."""
    flat = f"{topic.flat.partition('..')[0]}..chunks"
    return Topic("flow", topic.tenant, topic.namespace, flat, flat)


def _split(body: bytes) -> Iterator[bytes]:
    return (body[start : start + _CHUNK_BYTES] for start in range(0, len(body), _CHUNK_BYTES))


def store(backend: Backend, topic: Topic, body: bytes, remaining_s: Callable[[], float]) -> str:
    """Store a body in chunks, and return the value of `CHUNKS_PROPERTY`."""
    with contextlib.closing(backend.open_chunks(_store_of(topic))) as chunks:
        references = [chunks.put(chunk, remaining_s()) for chunk in _split(body)]
    return " ".join([hashlib.sha256(body).hexdigest(), *references])


def load(backend: Backend, topic: Topic, delivery: Delivery) -> Delivery:
    """Return the delivery with its whole body, or raise `SchemaError` if that is lost."""
    if CHUNKS_PROPERTY not in delivery.properties or backend.max_body_bytes is None:
        return delivery
    properties = dict(delivery.properties)
    digest, *references = properties.pop(CHUNKS_PROPERTY).split(" ")
    if len(references) <= MAX_MESSAGE_BYTES / _CHUNK_BYTES and all(
        each.isascii() and each.isdecimal() and len(each) <= _DIGITS for each in references
    ):
        with contextlib.closing(backend.open_chunks(_store_of(topic))) as chunks:
            body = b"".join(map(chunks.get, references))
            if hashlib.sha256(body).hexdigest() != digest:
                body = chunks.get_kept(digest)
        if hashlib.sha256(body).hexdigest() == digest:
            return msgspec.structs.replace(delivery, body=body, properties=properties)
    raise SchemaError("The chunks of this message have expired or are damaged.")


def keep(backend: Backend, topic: Topic, delivery: Delivery) -> None:
    """Keep a chunked message readable for ever, because its dead letter will not expire."""
    if CHUNKS_PROPERTY in delivery.properties:
        with contextlib.suppress(SchemaError):  # nothing is left to keep
            body = load(backend, topic, delivery).body
            with contextlib.closing(backend.open_chunks(_store_of(topic))) as chunks:
                chunks.keep(hashlib.sha256(body).hexdigest(), _split(body))
