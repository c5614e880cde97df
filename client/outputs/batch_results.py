"""Pair a batch handler's list of results with its records, or refuse a list that does not pair.

A reordered list is noticed by the identity of objects: a result that is another record's value, or
that is built from its fields. Results that share nothing with the inputs cannot be checked.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import islice

import msgspec

from ringlog.client.decisions import BadRecords
from ringlog.client.errors import UnusableSetUp
from ringlog.client.group.batches import is_unchanged
from ringlog.client.outputs.results import Output, Serialized, serialized, takes_input_key
from ringlog.client.record import Record

MAX_FIELDS = 8
MIN_MOVED_FIELDS = 4
"""So many results must be built from other records' fields. One field could be a constant."""


def serialized_batch(
    result: object, records: list[Record], given: Sequence[object], inputs: Sequence[object]
) -> Serialized | list[Serialized]:
    """Serialize a batch's result. `given` is the handler's list, which began as `inputs`."""
    if not isinstance(result, list):
        return serialized(result)
    _check_pairs(result, records, given, inputs)
    results = []
    invalid: dict[int, Exception] = {}
    for index, one in enumerate(result):
        try:
            results.append(serialized(one))
        except UnusableSetUp:
            raise
        except Exception as error:  # noqa: BLE001 it may come from the application's generator
            invalid[index] = error
    if invalid:
        raise BadRecords(invalid)
    return results


def _check_pairs(
    results: list[object], records: list[Record], given: Sequence[object], inputs: Sequence[object]
) -> None:
    if len(results) != len(records):
        problem = f"returned {len(results)} results for {len(records)} records"
    elif not is_unchanged(given, inputs):
        problem = "changed its list of records"
    elif _is_reordered(results, records, inputs):
        problem = "returned its results in another order than its records"
    else:
        return
    raise UnusableSetUp(
        f"the batch handler {problem}, so it is unknown which record a result is for",
        hint="return one result for each record, in order, with None for no output; or yield "
        "outputs that belong to the whole batch, as Output(value, key=...)",
    )


def _is_reordered(results: list[object], records: list[Record], inputs: Sequence[object]) -> bool:
    """Return True if a result would evidently get another record's key.

    A wrong True ends the run, so this passes the ordinary uses of other records' data: a value that
    several results share, such as the batch's maximum, and values that only move to later records,
    such as the previous reading.
    """
    if all(one.key == records[0].key for one in records):
        return False
    values = list(map(_content_of, inputs))
    contents = list(map(_content_of, results))
    owners: dict[int, int | None] = {}  # by the id of a part, the only input that has it
    for at, value in enumerate(values):
        for part_id in map(id, _parts(value)):
            if owners.setdefault(part_id, at) != at:
                owners[part_id] = None
    sources: dict[int, int] = {}
    for index, content in enumerate(contents):
        for part in _parts(content):
            if (owner := owners.get(id(part))) is not None and _has_identity(part):
                if owner == index:
                    sources.pop(index, None)
                    break
                sources.setdefault(index, owner)
    uses = Counter(sources.values())
    moved = {index: at for index, at in sources.items() if uses[at] == 1}
    is_whole = any(contents[index] is values[at] for index, at in moved.items())
    return (
        (is_whole or len(moved) >= MIN_MOVED_FIELDS)
        and any(at > index for index, at in moved.items())
        and any(
            records[index].key != records[at].key and _takes_key(results[index])
            for index, at in moved.items()
        )
    )


def _takes_key(result: object) -> bool:
    return not isinstance(result, Output) or takes_input_key(result)


def _content_of(one: object) -> object:
    return one.value if isinstance(one, Record | Output) else one


def _parts(value: object) -> Iterable[object]:
    """Return a value and its first fields."""
    fields: Iterable[object]
    if isinstance(value, dict):
        fields = value.values()
    elif isinstance(value, list | tuple):
        fields = value
    elif isinstance(value, msgspec.Struct):
        fields = msgspec.structs.astuple(value)
    else:
        fields = getattr(value, "__dict__", {}).values()
    return value, *islice(fields, MAX_FIELDS)


def _has_identity(value: object) -> bool:
    """Return False if Python has only one such object, so that sharing it means nothing."""
    if isinstance(value, Enum):
        return False
    if isinstance(value, str | bytes | tuple):
        return len(value) > 1
    if isinstance(value, int):
        return not -5 <= value <= 256
    return value is not None
