"""Tests for the mapping from storage and registry errors to wire errors."""

from collections.abc import Iterator

import pytest

from ringlog.archive.archive import Unreadable
from ringlog.broker.runtime.error_codes import TABLE, broker_error, is_known
from ringlog.client import errors as wire
from ringlog.registry import errors as registry
from ringlog.storage import errors as storage
from ringlog.storage.records.decoder import TooManyHeaders
from ringlog.storage.segments.scan import BrokenChain
from ringlog.storage.types import Offset

AT_START_ONLY = {storage.DirectoryInUse}
"""Errors that only occur at startup. They would map to INTERNAL during a request."""

INSIDE_STORAGE = {BrokenChain}
"""Errors that storage or the registry catches, or converts, before they can leave a call."""

LIKE_THEIR_BASE = {Unreadable, TooManyHeaders}
"""Errors that clients need not tell from their base class."""


def descendants(root: type[Exception]) -> Iterator[type[Exception]]:
    for child in root.__subclasses__():
        yield child
        yield from descendants(child)


def leaves() -> list[type[Exception]]:
    found = {*descendants(storage.StorageError), *descendants(registry.RegistryError)}
    return sorted((kind for kind in found if kind.__module__.startswith("ringlog.")),
                  key=lambda kind: kind.__name__)  # fmt: skip


@pytest.mark.parametrize("kind", leaves(), ids=lambda kind: kind.__name__)
def test_every_storage_and_registry_error_is_mapped(kind: type[Exception]) -> None:
    assert (kind in TABLE) != (kind in AT_START_ONLY | INSIDE_STORAGE | LIKE_THEIR_BASE)


def test_mapped_errors_have_a_wire_code() -> None:
    for row in TABLE.values():
        assert row.error_code in wire.ErrorCode


def test_nearest_base_class_determines_the_mapping() -> None:
    class TornBatch(storage.TooLarge):
        """A subclass that is not in the table."""

    assert type(broker_error(TornBatch("x"))) is wire.BatchTooLarge
    assert type(broker_error(storage.ProducerFenced("x", expected=1))) is wire.ProducerFenced
    assert type(broker_error(storage.SequenceError("x", expected=1))) is wire.OutOfOrderSequence


def test_cause_and_hint_are_preserved() -> None:
    error = broker_error(storage.OffsetOutOfRange(Offset(9), Offset(1), Offset(5)))
    assert type(error) is wire.OffsetOutOfRange
    assert error.cause == "offset 9 is outside [1, 5]"
    assert "auto_offset_reset" in error.hint


def test_wire_error_is_returned_unchanged() -> None:
    error = wire.Busy("too much")
    assert broker_error(error) is error


def test_unexpected_exception_maps_to_internal_without_details() -> None:
    error = broker_error(KeyError("secret"))
    assert type(error) is wire.InternalError
    assert "secret" not in str(error)
    assert not is_known(KeyError("secret"))
    assert is_known(storage.DiskFull("full"))
    assert is_known(registry.TopicMissing("no"))
    assert is_known(wire.Busy("no"))
