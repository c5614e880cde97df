"""Settings of `BatchProducer`, checked once.

Owns defaults, limits and how they depend on one another. Must not know what is done with them.

Invariants:
    GP1 A `ProducerConfig` that exists is consistent; what one setting makes of another is here
        (`in_flight`) and nowhere else.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal

from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.messages import ACKS_ALL
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses, check_number

MAX_IN_FLIGHT = 16
"""Batches per producer and partition that a broker remembers (inclusive)."""

MIB = 1024 * 1024
Acks = Literal["all", -1, 0, 1]
Compression = Literal["lz4"]
_MAX_MS = 2**31 - 1


@dataclass(frozen=True, slots=True)
class ProducerConfig:
    """How a `BatchProducer` fills and sends batches: its arguments of the same names.

    Sizes in bytes, but for `batch_size`, which counts records.
    """

    acks: Acks = "all"
    """"all" (or -1): flushed on a majority; 1: on the leader, and gone with it if it dies before
    others have it; 0: taken by the leader and not flushed yet, so gone if it dies; without an
    offset, and never stored twice."""
    batch_size: int = 1024
    """Most records in a batch, up to 65,536."""
    batch_bytes: int = MIB
    """Target for the records of a batch, 1 KiB to 4 MiB and at most `buffer_memory`; a larger
    record travels alone."""
    linger_ms: int = 100
    """Longest time a batch waits for more records while others are under way."""
    compression: Compression | None = None
    """None or "lz4"."""
    buffer_memory: int = 64 * MIB
    """Most bytes that wait to be acknowledged; beyond it `send` waits. Batches that pile up count
    for 2 kB more than they hold: all but 128, and one of each partition. The process also holds a
    copy of what is on its way (to each broker what the link carries in 2 s, at most 16 MiB and one
    batch, or the batches of one partition that go again), and 300 to 600 bytes for a callback."""
    max_block_ms: int = 60_000
    """Longest time `send` waits for room or for metadata; the look-up goes on without it."""
    delivery_timeout_ms: int = 120_000
    """From `send` to the end of the delivery, all retries included. It counts from the first record
    of a batch, so a later one has up to a tenth less. Where more is sent than a link carries, a
    batch may be given up after half of it."""
    max_in_flight: int = MAX_IN_FLIGHT
    """Batches per partition that may be under way, counted from the oldest one that has not ended
    to the newest one sent; 1 without idempotence, to keep the order."""
    enable_idempotence: bool = True
    """A retry never duplicates. Without it one may; only with acks=0 as well is nothing
    retried that got no answer."""

    def __post_init__(self) -> None:
        """Check every value. Raises InvalidArgument."""
        if self.acks not in {"all", -1, 1, 0} or isinstance(self.acks, bool):
            raise InvalidArgument(f"acks is {self.acks!r}", hint='give "all", 1 or 0')
        if self.compression not in {None, "lz4"}:
            raise InvalidArgument(f"compression is {self.compression!r}", hint='give None or "lz4"')
        check_number("batch_size", self.batch_size, 1, 65_536)
        # Twice the target must fit the brokers' limit of 10 MiB: see Accumulator U2.
        check_number("batch_bytes", self.batch_bytes, 1024, 4 * MIB)
        check_number("linger_ms", self.linger_ms, 0, _MAX_MS)
        check_number("buffer_memory", self.buffer_memory, 1024, 2**40)
        if self.buffer_memory < self.batch_bytes:
            raise InvalidArgument(
                f"buffer_memory is {self.buffer_memory}, less than batch_bytes, {self.batch_bytes}",
                hint="raise the one, or lower the other",
            )
        check_number("max_block_ms", self.max_block_ms, 0, _MAX_MS)
        check_number("delivery_timeout_ms", self.delivery_timeout_ms, 1, _MAX_MS)
        check_number("max_in_flight", self.max_in_flight, 1, MAX_IN_FLIGHT)

    @property
    def wire_acks(self) -> int:
        """`acks` as it travels."""
        return ACKS_ALL if self.acks == "all" else int(self.acks)

    @property
    def in_flight(self) -> int:
        """Batches under way per partition."""
        # Without sequences a retry of one of several would change the order, so there is one.
        return self.max_in_flight if self.enable_idempotence else 1


def configure(arguments: Mapping[str, Any]) -> tuple[ProducerConfig, ClientConfig]:
    """The arguments of a producer, by name, as its settings and those of its client.

    Raises:
        InvalidArgument: one that no producer can use.
    """
    own = {field.name for field in fields(ProducerConfig)}
    of_client = {field.name for field in fields(ClientConfig)} - {"bootstrap"}
    connections = ClientConfig(
        bootstrap_addresses(arguments["bootstrap_servers"], os.environ),
        **{name: arguments[name] for name in of_client},
    )
    return ProducerConfig(**{name: arguments[name] for name in own}), connections
