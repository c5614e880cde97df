"""The records behind a worker function's argument, for decorators that see only the values."""

from contextvars import ContextVar

from ringlog.client.record import Record

current_records: ContextVar[Record | list[Record] | None] = ContextVar("records", default=None)
"""`ringlog worker` sets this before each call: to a record, or to the list of a batch."""
