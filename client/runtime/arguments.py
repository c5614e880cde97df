"""Validation of the topics, partitions, records and timeouts that applications pass in.

Invalid values raise `InvalidArgument` before anything is sent or changed. The exception is an
address passed as a topic name, which raises `UnknownTopic`.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from ringlog.client.errors import InvalidArgument, UnknownTopic
from ringlog.client.record import Record
from ringlog.client.runtime.config import check_number, check_text, reject_settings_dict
from ringlog.storage.types import TopicPartition

MAX_TIMEOUT_S = 2**31 / 1000
"""The longest timeout. Larger values, including infinity, are clamped to this."""

TOPIC_RULE = "a topic name has 1 to 249 characters of A-Z a-z 0-9 . _ -"

_PAIR_LENGTH = 2
MIN_TIMESTAMP_MS = 10**11
"""A Unix time in 1973, in milliseconds. Plausible times in seconds and offsets are smaller."""
SECONDS = range(10**8, MIN_TIMESTAMP_MS)
"""As seconds, these are the times from 1973 on. As milliseconds, they would all be before 1974."""


def check_timeout(timeout: object) -> float:
    """Validate a timeout in seconds and return it, clamped to `MAX_TIMEOUT_S`.

    Raises:
        InvalidArgument: The timeout is not a number, or is negative or NaN.
    """
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise InvalidArgument(
            f"timeout is {timeout!r}, not a number", hint="pass a number of seconds"
        )
    # The negated comparison also rejects NaN.
    if not timeout >= 0:
        raise InvalidArgument(
            f"timeout is {timeout} s, which is negative or NaN",
            hint="pass a number of seconds, or 0 to return immediately",
        )
    return min(timeout, MAX_TIMEOUT_S)


def optional_timeout(timeout: object) -> float | None:
    """Validate a timeout like `check_timeout`, but allow None."""
    return None if timeout is None else check_timeout(timeout)


def known_times(times_ms: Sequence[int | None]) -> Sequence[int | datetime | None]:
    """Return times that are certainly in milliseconds in a form that `send` does not refuse."""
    if min(filter(None, times_ms), default=SECONDS.stop) >= SECONDS.stop:
        return times_ms
    epoch = datetime(1970, 1, 1, tzinfo=UTC)
    return [
        epoch + timedelta(milliseconds=one) if one and one in SECONDS else one for one in times_ms
    ]


def is_too_early(time_ms: int) -> bool:
    """Return True if a timestamp looks like seconds or an offset. 0 is valid in any unit."""
    return 0 < time_ms < MIN_TIMESTAMP_MS


def topic_name(name: object) -> str:
    """Return `name` if it is a non-empty string. The broker checks the naming rules.

    Raises:
        InvalidArgument: The name is not a string, is empty, or is not valid Unicode.
    """
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"topic name {name!r} is not a non-empty string", hint=TOPIC_RULE)
    return check_text("topic name", name, hint=TOPIC_RULE)


def existing_topic(name: object) -> str:
    """Validate and return the name of a topic that is expected to exist.

    Raises:
        InvalidArgument: The name is not a non-empty string.
        UnknownTopic: The name looks like a broker address.
    """
    name = topic_name(name)
    if ":" in name:
        raise UnknownTopic(
            f"no topic can be named {name!r}",
            hint=f"this looks like an address: pass it as bootstrap_servers={name!r}",
        )
    return name


def topic_names(topics: object) -> tuple[str, ...]:
    """Validate one or several topic names, and return them in order without duplicates."""
    if isinstance(topics, str):
        return (existing_topic(topics),)
    reject_settings_dict("topics", topics)
    if isinstance(topics, bytes) or not isinstance(topics, Iterable):
        raise InvalidArgument(
            f"invalid topics {topics!r}", hint="pass a topic name or a list of names"
        )
    return tuple(dict.fromkeys([existing_topic(one) for one in topics]))


def one_partition(partition: object) -> TopicPartition:
    """Convert a (topic, number) pair to a `TopicPartition`. Raises InvalidArgument."""
    if isinstance(partition, tuple | list) and len(partition) == _PAIR_LENGTH:
        topic, number = partition
        is_number = isinstance(number, int) and not isinstance(number, bool)
        if isinstance(topic, str) and is_number:
            return TopicPartition(existing_topic(topic), number)
    name = partition if isinstance(partition, str) else "orders"
    raise InvalidArgument(
        f"{partition!r} is not a partition",
        hint=f'pass a TopicPartition, such as TopicPartition("{name}", 0)',
    )


def named_partition(topic: object, partition: object) -> TopicPartition:
    """Return the `TopicPartition` for a topic and a number, or for a pair and None."""
    return one_partition(topic if partition is None else (existing_topic(topic), partition))


def several_partitions(partitions: object) -> list[TopicPartition]:
    """Convert (topic, number) pairs to a list of `TopicPartition`. Raises InvalidArgument."""
    if isinstance(partitions, str):
        raise InvalidArgument(
            f"{partitions!r} is a string, not a list of partitions",
            hint=f'pass [TopicPartition("{partitions}", 0)], or subscribe to the topic',
        )
    if not isinstance(partitions, Iterable):
        raise InvalidArgument(
            f"invalid partitions {partitions!r}", hint="pass a list of TopicPartition"
        )
    return [one_partition(one) for one in partitions]


def check_mapping(name: str, given: object, *, example: str) -> Mapping[Any, object]:
    """Return `given` if it is a mapping. Raises InvalidArgument."""
    if not isinstance(given, Mapping):
        raise InvalidArgument(
            f"{name} must be a mapping, got {_describe_type(given)}", hint=f"pass {name}={example}"
        )
    return given


def partition_numbers(name: str, numbers: object, highest: int) -> dict[TopicPartition, int]:
    """Validate the argument `name` as a mapping of partitions to integers.

    Raises:
        InvalidArgument: A key is not a partition, or a value is not in the range 0 to `highest`.
    """
    given = check_mapping(name, numbers, example='{TopicPartition("orders", 0): 42}')
    return {
        one_partition(partition): check_number(f"{name}[{partition}]", number, 0, highest)
        for partition, number in given.items()
    }


def check_record(call: str, record: object) -> None:
    """Raise InvalidArgument unless the argument of method `call` is a single record."""
    if not isinstance(record, Record):
        raise InvalidArgument(
            f"{call}() takes one record, got {_describe_type(record)}",
            hint="pass each record as poll() returned it: for record in records: "
            f"consumer.{call}(record)",
        )


def listed_records(call: str, records: object, takes: str = "records") -> list[Record]:
    """Return the records of an iterable that was passed to method `call`, as a plain list."""
    if isinstance(records, list):
        found = records.copy()  # a list from `poll` would take an iteration for another loop
    elif isinstance(records, Iterable) and not isinstance(records, str | bytes):
        found = list(records)
    else:
        found = [records]
    for one in found:
        if not isinstance(one, Record):
            raise InvalidArgument(
                f"{call}() takes {takes}, got {_describe_type(one)}",
                hint=f"pass them as poll() returned them: consumer.{call}(records)",
            )
    return found


def _describe_type(value: object) -> str:
    """Describe a value's type without its contents, which may be large or confidential."""
    if isinstance(value, list | tuple):
        name = "list" if isinstance(value, list) else type(value).__name__
        return f"a {name} of {len(value)}"
    return "None" if value is None else f"a value of type {type(value).__name__}"
