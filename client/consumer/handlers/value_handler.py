"""A handler whose function needs only values, so that `run` and `run_batches` need make no records.

`ringlog worker` passes one for a function that takes a value or a list of values.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from ringlog.client.record import Record


class ValueHandler(msgspec.Struct):
    """Two ways to call the same function, between which the consumer chooses for each call."""

    handle_records: Callable[[Any], object]
    """The ordinary handler, which takes a record or a list of records."""
    handle_values: Callable[[Any], object]
    """Takes the record's value instead, or the list of the values."""
    on_error: Callable[[Exception], None] = lambda _: None
    """Gets the exception if `handle_values` raises for a single value."""
    running_record: Callable[[], Record | None] = lambda: None
    """Returns the record of the single value that `handle_values` has now. `run` sets this."""

    def __call__(self, given: Record | list[Record]) -> object:
        """Call the ordinary handler."""
        return self.handle_records(given)
