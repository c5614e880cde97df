"""What callers may give as topics, partitions, records and timeouts, and what is said to a mistake.

Owns those checks and their texts. Must not know connections, or which topics exist.

Invariants:
    AR1 What passes is usable as it is; everything else raises InvalidArgument (UnknownTopic for a
        name that no topic can have) before anything is sent or changed.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ringlog.client.errors import InvalidArgument, UnknownTopic
from ringlog.client.record import Record
from ringlog.client.runtime.config import check_number, check_text, refuse_settings
from ringlog.storage.types import TopicPartition

MAX_TIMEOUT_S = 2**31 / 1000
"""Longer timeouts, infinity too, count as this."""

TOPIC_RULE = "a topic name has 1 to 249 characters of A-Z a-z 0-9 . _ -"

_PAIR_LENGTH = 2
_EARLY_MS = 10**11
"""In 1973. As seconds it is 3,000 years ahead, and few partitions come to such an offset."""


def check_timeout(timeout: object) -> float:
    """`timeout` in seconds, when it is a number that is not negative.

    Raises:
        InvalidArgument: it is not.
    """
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise InvalidArgument(f"timeout is {timeout!r}, not a number", hint="give seconds")
    # Turned around, so that it refuses NaN too.
    if not timeout >= 0:
        raise InvalidArgument(
            f"timeout is {timeout} s, which is negative or no number",
            hint="give seconds, 0 for not waiting",
        )
    return min(timeout, MAX_TIMEOUT_S)


def optional_timeout(timeout: object) -> float | None:
    """The same, where None stands for a limit of its own."""
    return None if timeout is None else check_timeout(timeout)


def is_too_early(time_ms: int) -> bool:
    """Whether a timestamp looks like seconds or an offset; 0 is the beginning in any unit."""
    return 0 < time_ms < _EARLY_MS


def topic_name(name: object) -> str:
    """`name`, when it is a text. Whether a topic can have that name, the broker says.

    Raises:
        InvalidArgument: it is no text, empty, or no Unicode, so that it cannot travel.
    """
    if not isinstance(name, str) or not name:
        raise InvalidArgument(
            f"topic name {name!r} is not a text of at least one character", hint=TOPIC_RULE
        )
    return check_text("topic name", name, hint=TOPIC_RULE)


def existing_topic(name: object) -> str:
    """`name`, when a topic that exists may have it.

    Raises:
        InvalidArgument: it is no text, or empty.
        UnknownTopic: it looks like an address.
    """
    name = topic_name(name)
    if ":" in name:
        raise UnknownTopic(
            f"no topic can be named {name!r}",
            hint=f"this looks like an address: give it as bootstrap_servers={name!r}",
        )
    return name


def topic_names(topics: object) -> tuple[str, ...]:
    """One name or several, without duplicates, in the order given. Raises like `existing_topic`."""
    if isinstance(topics, str):
        return (existing_topic(topics),)
    refuse_settings("topics", topics)
    if isinstance(topics, bytes) or not isinstance(topics, Iterable):
        raise InvalidArgument(f"topics are {topics!r}", hint="give a name, or a list of names")
    return tuple(dict.fromkeys([existing_topic(one) for one in topics]))


def one_partition(partition: object) -> TopicPartition:
    """A pair (topic, number) as a `TopicPartition`. Raises InvalidArgument."""
    if isinstance(partition, tuple | list) and len(partition) == _PAIR_LENGTH:
        topic, number = partition
        is_number = isinstance(number, int) and not isinstance(number, bool)
        if isinstance(topic, str) and is_number:
            return TopicPartition(existing_topic(topic), number)
    name = partition if isinstance(partition, str) else "orders"
    raise InvalidArgument(
        f"{partition!r} is not a partition", hint=f'give TopicPartition("{name}", 0) and its like'
    )


def named_partition(topic: object, partition: object) -> TopicPartition:
    """A topic and a number, or a pair and None, as a `TopicPartition`. Raises InvalidArgument."""
    return one_partition(topic if partition is None else (existing_topic(topic), partition))


def several_partitions(partitions: object) -> list[TopicPartition]:
    """Pairs (topic, number) as a list. Raises InvalidArgument."""
    if isinstance(partitions, str):
        raise InvalidArgument(
            f"{partitions!r} is a text, not a list of partitions",
            hint=f'give [TopicPartition("{partitions}", 0)], or subscribe to the topic',
        )
    if not isinstance(partitions, Iterable):
        raise InvalidArgument(
            f"partitions are {partitions!r}", hint="give a list of TopicPartition"
        )
    return [one_partition(one) for one in partitions]


def check_mapping(name: str, given: object, *, example: str) -> Mapping[Any, object]:
    """`given`, when it is a mapping. Raises InvalidArgument."""
    if not isinstance(given, Mapping):
        raise InvalidArgument(
            f"{name} takes a mapping and got {_kind_of(given)}", hint=f"give {name}={example}"
        )
    return given


def partition_numbers(name: str, numbers: object, highest: int) -> dict[TopicPartition, int]:
    """A mapping from partitions to numbers from 0 to `highest`, as a dict.

    Raises:
        InvalidArgument: it is none; it is called `name`.
    """
    given = check_mapping(name, numbers, example='{TopicPartition("orders", 0): 42}')
    return {
        one_partition(partition): check_number(f"{name}[{partition}]", number, 0, highest)
        for partition, number in given.items()
    }


def check_record(call: str, record: object) -> None:
    """Refuse what `call` cannot take: anything but one record. Raises InvalidArgument."""
    if not isinstance(record, Record):
        raise InvalidArgument(
            f"{call}() takes one record and got {_kind_of(record)}",
            hint=f"give each as poll() returned it: for record in records: consumer.{call}(record)",
        )


def _kind_of(value: object) -> str:
    """What a value is, without its contents: records may be large, or secret."""
    if isinstance(value, list | tuple):
        return f"a {type(value).__name__} of {len(value)}"
    return "None" if value is None else f"a value of type {type(value).__name__}"
