"""The bindings of durable queues, which all processes share through a compacted topic.

A record's key is the JSON array `[1, exchange, binding key, queue]`, where 1 is the version of the
format. Its value is the type of the exchange.
"""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Literal, NamedTuple

import msgspec
from kombu.transport.virtual.exchange import TopicExchange

from ringlog.celery.link import Link, log
from ringlog.celery.table import Table

CONFIG = {"cleanup.policy": "compact", "segment.bytes": "1048576"}
ANY_TRANSIENT = ""
"""Stands for all transient queues of a fanout exchange. Celery sends a task to a `Broadcast`
without declaring its exchange, so the sender could not tell it from a task that has no route."""

_decode_key = msgspec.json.Decoder(tuple[Literal[1], str, str, str]).decode


class Binding(NamedTuple):
    """Routes messages from an exchange to a queue."""

    exchange: str
    key: str
    queue: str
    exchange_type: str = "direct"

    def matches(self, routing_key: str) -> bool:
        """Return True if the queue gets the exchange's messages with this routing key."""
        if self.exchange_type == "topic":
            return _pattern(self.key).match(routing_key) is not None
        return self.exchange_type == "fanout" or routing_key == self.key

    @property
    def record_key(self) -> bytes:
        """The key under which it is stored."""
        return msgspec.json.encode([1, self.exchange, self.key, self.queue])


@lru_cache(maxsize=4_096)
def _pattern(key: str) -> re.Pattern[str]:
    return re.compile(TopicExchange(None).key_to_pattern(key))


class Bindings:
    """Every lookup asks the broker for changes, so a binding applies as soon as it is stored."""

    def __init__(self, link: Link) -> None:
        self._table = Table(link, f"{link.options.prefix}-bindings", CONFIG)
        self._parsed: tuple[Mapping[bytes, bytes], dict[str, list[Binding]]] = ({}, {})

    def add(self, binding: Binding) -> None:
        """Store a binding unless it exists."""
        value = binding.exchange_type.encode()
        if self._table.read().get(binding.record_key) != value:
            self._table.write({binding.record_key: value})

    def remove(self, is_meant: Callable[[Binding], bool]) -> None:
        """Delete bindings."""
        stored = (one for bindings in self._by_exchange().values() for one in bindings)
        self._table.write({one.record_key: None for one in stored if is_meant(one)})

    def of(self, exchange: str) -> list[Binding]:
        """Return the bindings of an exchange."""
        return self._by_exchange().get(exchange, [])

    def _by_exchange(self) -> dict[str, list[Binding]]:
        entries = self._table.read()
        parsed_entries, found = self._parsed
        if entries is not parsed_entries:
            found = {}
            for record_key, value in entries.items():
                try:
                    _, exchange, key, queue = _decode_key(record_key)
                    binding = Binding(exchange, key, queue, value.decode())
                except msgspec.DecodeError, ValueError, TypeError:
                    log.warning("ignoring the record %.200r, which is not a binding", record_key)
                else:
                    found.setdefault(exchange, []).append(binding)
            self._parsed = (entries, found)
        return found
