"""Messages in the form of kombu's virtual transports. A record's value is one of them as JSON."""

import time
from bisect import bisect
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from kombu.utils.json import dumps, loads

Payload = dict[str, Any]

MALFORMED = (ValueError, KeyError, TypeError, AttributeError)
"""What the use of a value that is no kombu message raises."""


def encode(message: Payload) -> bytes:
    """Return a record's value. kombu's slower encoder gets all that plain JSON would change."""
    try:
        value = msgspec.json.encode(message)
        if msgspec.json.decode(value) == message:
            return value
    except (msgspec.MsgspecError, OverflowError, RecursionError, *MALFORMED):
        pass
    text: str = dumps(message)
    return text.encode()


def decode(value: bytes) -> Payload:
    """Parse a record's value. Only kombu's slower parser knows NaN and its tagged types."""
    payload: Payload
    try:
        payload = loads(value) if b'"__type__"' in value else msgspec.json.decode(value)
    except msgspec.DecodeError:
        payload = loads(value)
    return payload


def priority_step(message: Payload, steps: tuple[int, ...]) -> int:
    """Return a message's priority from 0 to 9, rounded down to a step. The first step is 0."""
    try:
        priority = min(max(int(message["properties"]["priority"]), 0), 9)
    except (*MALFORMED, OverflowError):
        return 0
    return steps[bisect(steps, priority) - 1]


def due_time(message: Payload) -> datetime | None:
    """Return a task's ETA, if it lies ahead and names its time zone."""
    if eta := message["headers"].get("eta"):
        with suppress(ValueError, TypeError):
            due = datetime.fromisoformat(eta)
            if due.tzinfo is not None and due.timestamp() > time.time():
                return due
    return None
