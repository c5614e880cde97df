"""Settings of `Consumer`, checked once.

Owns defaults and limits. Must not know what is done with them.

Invariants:
    CC1 A `ConsumerConfig` that exists is within its limits.
"""

import os
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal

from ringlog.client.errors import InvalidArgument
from ringlog.client.fetch.fetcher import OWNER, RESETS, Fetcher
from ringlog.client.fetch.requests import FetchLimits
from ringlog.client.group.config import GroupConfig, group_settings, refuse_without_group
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.protocol.messages import LATEST
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import (
    ClientConfig,
    bootstrap_addresses,
    check_functions,
    check_number,
)

MIB = 1024 * 1024
RANGES_BYTES = 16 * MIB
"""What may be fetched ahead of records that come again, or are leased."""
OffsetReset = Literal["earliest", "latest", "none"]
DeserializationErrors = Literal["fail", "skip", "dead-letter"]
DESERIALIZATION_ERRORS = ("fail", "skip", "dead-letter")
Deserializer = Callable[[bytes | None], object]


class _Default(str):
    """Equal to the same word of a caller's, and told from it by `is`."""

    __slots__ = ()


AS_THE_GROUP_HAS = _Default("auto")
"""`dead_letter_topic` of a member that names none: None is taken, it means off."""


@dataclass(frozen=True, slots=True)
class ConsumerConfig:
    """How a `Consumer` fetches and decodes: its arguments of the same names. Sizes in bytes."""

    group: GroupConfig | None = None
    """None: the consumer reads all partitions it is given and commits nothing."""
    auto_offset_reset: OffsetReset = "latest"
    """Where a new assignment starts, and where reading goes on when an offset is gone: earliest,
    latest, or none (start at the earliest; a gone offset is an error). After an offset behind the
    end it goes on at the end, with a warning, whichever of the two: nothing is read twice. A group
    always goes on at the oldest record that is left, and refuses none: use `on_lost`."""
    fetch_min_bytes: int = 1
    """An answer may wait until so much can be read. Not for what is known to be there: retries,
    leases of mode `shared`, a replay."""
    fetch_max_wait_ms: int = 500
    """Longest wait of a broker for `fetch_min_bytes`, 10 at least. An idle consumer asks so often;
    a record that is enough ends the wait at once."""
    fetch_max_bytes: int = 50 * MIB
    """Most bytes of one answer, fewer on a slow link; one batch always fits."""
    max_partition_fetch_bytes: int = MIB
    """Target for one partition in one answer; one batch always fits."""
    buffer_memory: int = 64 * MIB
    """Bytes fetched ahead and asked for; beyond it goes only what a first batch needs to fit.
    Compressed batches count as they are stored: the few that are being handed out take more.
    Once a partition has gone back, up to 16 MiB of what it has passed stay in the free room."""
    key_deserializer: Deserializer | None = None
    """Makes a key of its bytes (or None); runs on the thread that polls. None: bytes stay."""
    value_deserializer: Deserializer | None = None
    """The same for values."""
    deserialization_errors: DeserializationErrors = "fail"
    """What becomes of a record whose deserializer raises: fail (the call raises, until a seek; in a
    group once, and `error.record` wants a verdict), skip (passed over with a warning, in a group
    acked), dead-letter (in a group: rejected)."""

    def __post_init__(self) -> None:
        """Check every value. Raises InvalidArgument."""
        if self.auto_offset_reset not in RESETS:
            raise InvalidArgument(
                f"auto_offset_reset is {self.auto_offset_reset!r}",
                hint=f"give one of {', '.join(RESETS)}",
            )
        if self.auto_offset_reset == "none" and self.group is not None:
            raise InvalidArgument(
                "auto_offset_reset is 'none', but a group does not stop for records that are gone",
                hint="leave it out and give on_lost: it hears of gaps, and may raise out of poll",
            )
        if self.deserialization_errors not in DESERIALIZATION_ERRORS:
            raise InvalidArgument(
                f"deserialization_errors is {self.deserialization_errors!r}",
                hint=f"give one of {', '.join(DESERIALIZATION_ERRORS)}",
            )
        if self.deserialization_errors == "dead-letter" and self.group is None:
            raise InvalidArgument(
                "deserialization_errors is 'dead-letter', and there is no group",
                hint="name the group with group_id",
            )
        check_functions(
            key_deserializer=self.key_deserializer, value_deserializer=self.value_deserializer
        )
        check_number("fetch_min_bytes", self.fetch_min_bytes, 1, 2**31 - 1)
        check_number("fetch_max_wait_ms", self.fetch_max_wait_ms, 10, 300_000)
        check_number("fetch_max_bytes", self.fetch_max_bytes, 1, 2**31 - 1)
        check_number("max_partition_fetch_bytes", self.max_partition_fetch_bytes, 1, 2**31 - 1)
        check_number("buffer_memory", self.buffer_memory, 1, 2**40)

    @property
    def limits(self) -> FetchLimits:
        """What the fetcher needs of it."""
        return FetchLimits(
            self.fetch_min_bytes,
            self.fetch_max_wait_ms,
            self.fetch_max_bytes,
            self.max_partition_fetch_bytes,
            self.buffer_memory,
        )

    def fetcher(self, io_config: ClientConfig, rng: random.Random) -> Fetcher:
        """A fetcher with these settings."""
        backoff = Backoff(io_config.retry_backoff_ms, io_config.retry_backoff_max_ms)
        reset = self.auto_offset_reset
        if self.group is not None and RESETS[reset] == LATEST:
            # That is where a new group begins. One that meets a gap reads on behind it.
            reset = "earliest"
        return Fetcher(self.limits, reset=reset, backoff=backoff, rng=rng)

    def ranges_fetcher(self, io_config: ClientConfig, rng: random.Random) -> Fetcher:
        """A fetcher for short ranges beside the main one: records that come again, leases."""
        limits = self.limits._replace(
            buffer_bytes=min(self.buffer_memory, RANGES_BYTES),
            # What it is asked for is there: no wait for more would bring that sooner.
            min_bytes=1,
        )
        backoff = Backoff(io_config.retry_backoff_ms, io_config.retry_backoff_max_ms)
        return Fetcher(limits, reset=OWNER, backoff=backoff, rng=rng)


_OF_CLIENT = (
    "client_id",
    "request_timeout_ms",
    "bootstrap_timeout_ms",
    "connect_timeout_ms",
    "metadata_max_age_ms",
)
_OF_GROUP = tuple(one for one in GroupSettings.__struct_fields__ if one != "dead_letter_topic")


def configure(arguments: Mapping[str, Any]) -> tuple[ConsumerConfig, ClientConfig]:
    """The arguments of a consumer, by name, as its settings and those of its client.

    Raises:
        InvalidArgument: one that no consumer can use.
    """
    own = {field.name for field in fields(ConsumerConfig)} & arguments.keys()
    group = _group_of(arguments)
    values = {name: arguments[name] for name in own}
    if values["auto_offset_reset"] is None:
        values["auto_offset_reset"] = "latest" if group is None else "earliest"
    io_config = ClientConfig(
        bootstrap_addresses(arguments["bootstrap_servers"], os.environ),
        retry_backoff_ms=arguments["reconnect_backoff_ms"],
        retry_backoff_max_ms=arguments["reconnect_backoff_max_ms"],
        **{name: arguments[name] for name in _OF_CLIENT},
    )
    return ConsumerConfig(group=group, **values), io_config


def _group_of(arguments: Mapping[str, Any]) -> GroupConfig | None:
    named = {name: arguments[name] for name in _OF_GROUP if arguments[name] is not None}
    if arguments["dead_letter_topic"] is not AS_THE_GROUP_HAS:
        named["dead_letter_topic"] = arguments["dead_letter_topic"]
    settings = group_settings(named)
    if arguments["group_id"] is None:
        refuse_without_group(settings, arguments["ack_policy"])
        return None
    return GroupConfig(arguments["group_id"], settings, arguments["ack_policy"])
