"""Converts the JSON of a codec to Avro and back, if `schema_registry_url` is set."""

import logging
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import msgspec

from ringlog._logs import contain_errors
from ringlog.client.errors import RinglogError
from ringlog.pubsub.codec import Codec
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import LoginRefused, MissingExtra, SchemaError
from ringlog.pubsub.names import Topic

BACKENDS = ("ringlog", "kafka")
_FETCH_WAIT_S = 1.0
"""How long a consumer blocks for a schema. Other consumers may share its thread."""

log = contain_errors(logging.getLogger("ringlog.pubsub"))


class SchemaUnavailable(ConnectionError):
    """The registry cannot be used now, which is no fault of a message."""


class Avro:
    """The schemas of one connection. Without a registry, messages stay JSON."""

    def __init__(self, config: Config) -> None:
        self._reader_for = None
        if config.schema_registry_url and config.pubsub_backend in BACKENDS:
            try:
                from ringlog.schemas import SchemaRegistry, wire
            except ModuleNotFoundError as error:
                raise MissingExtra(str(error), name=error.name) from error
            url, key = config.schema_registry_url, config.ringlog_credentials
            self._registry = SchemaRegistry(url, credentials=key)
            self._reader_for = cache(partial(wire.Reader, self._registry))

    def encoder(self, topic: Topic, codec: Codec[Any]) -> Callable[[Any], bytes]:
        """Register the schema of a producer, and return the function that encodes its messages."""
        if self._reader_for is None or codec.schema is bytes:
            return codec.encode
        from ringlog.schemas import SchemaRefused, derivation, wire

        derived = derivation.Derivation(
            codec.schema, all_nullable=not codec.checks_types, none_if_missing=True
        )
        try:
            writer = wire.Writer(self._registry, f"{topic.flat}-value", derived)
        except SchemaRefused as error:
            kind = LoginRefused if error.is_denied else SchemaError
            raise kind(f"Cannot register {codec.schema.__name__}: {error}") from error
        except ConnectionError as error:
            raise SchemaUnavailable(f"Cannot register {codec.schema.__name__}: {error}") from error

        has_warned = False

        def encode(message: object) -> bytes:
            nonlocal has_warned
            text = codec.encode(message)
            try:
                data, dropped = writer.write(msgspec.json.decode(text))
                if dropped:
                    raise ValueError(f"the schema lacks the field {dropped[0]!r}")
            except (ValueError, msgspec.DecodeError, OverflowError, RecursionError) as error:
                if codec.checks_types:
                    raise SchemaError(f"Cannot send the message as Avro: {error}") from error
                if not has_warned:
                    has_warned = True
                    log.warning("Some messages to %s stay JSON: %s", topic.flat, error)
                return text
            return data

        return encode

    def decode(self, codec: Codec[Any], body: bytes) -> Any:
        """Decode a message in either format. Raises SchemaError or SchemaUnavailable."""
        if codec.schema is bytes or not body.startswith(b"\0"):
            return codec.decode(body)
        if self._reader_for is None:
            raise SchemaError("The message is not JSON. To read Avro, set schema_registry_url.")
        kind: object = codec.schema if codec.checks_types else Any
        reader = self._reader_for(kind)
        try:
            text = reader.read_json(body, _FETCH_WAIT_S)
        except ValueError as error:
            raise SchemaError(f"Cannot read the message: {error}") from error
        except RinglogError as error:
            raise SchemaUnavailable(str(error)) from error
        return codec.decode(text)
