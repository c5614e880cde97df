"""Pair a batch handler's list of results with its records, or refuse a list that does not pair.

Nothing shows whether a list is in the order of its records. So no result takes its key from there,
and a result that cannot be serialized fails the batch, which is then split.
"""

from ringlog.client.errors import InvalidArgument, UnusableSetUp
from ringlog.client.outputs.results import Serialized, serialized, takes_input_key
from ringlog.client.record import Record


def serialized_batch(
    result: object, records: list[Record], *, is_changed: bool
) -> Serialized | list[Serialized]:
    """Serialize a batch's result. `is_changed` says whether the handler has changed its list."""
    if not isinstance(result, list):
        return serialized(result)
    if len(result) != len(records):
        raise _unpaired(f"returned {len(result)} results for {len(records)} records")
    if is_changed:
        raise _unpaired("changed its list of records")
    results = [serialized(one) for one in result]
    if any(map(takes_input_key, results)) and any(one.key is not None for one in records):
        raise UnusableSetUp(
            "the batch's records have keys, but a result does not say its key, so a list in "
            "another order would store it under the key of another record",
            hint="return [Output(value, key=record.key) for ...], or key=None for no key; in a "
            "worker, annotate the batch as list[Record[YourType]] to get the keys",
        )
    return results


def _unpaired(problem: str) -> InvalidArgument:
    """A single record can cause this, as when the handler filters, so it only fails the batch."""
    return InvalidArgument(
        f"the batch handler {problem}, so it is unknown which record a result is for",
        hint="return one result for each record, in order, with None for no output; or yield "
        "outputs that belong to the whole batch, as Output(value, key=...)",
    )
