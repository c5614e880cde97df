"""Warns once in a process whose clients move many records with uncompiled code."""

import logging

from ringlog import speedups
from ringlog._logs import contain_errors

BULK_RECORDS = 1000
"""Below this, the difference is a few milliseconds."""

_log = contain_errors(logging.getLogger("ringlog.client"))
_once = iter((True,))
"""`next` is atomic, so only one thread gets the item."""
_records = 0


def count_records(count: int) -> None:
    """Note records that a client sends or reads. A race only delays the warning."""
    global _records  # noqa: PLW0603 the count is that of the process
    if speedups.COMPILED:
        return
    _records += count
    if _records >= BULK_RECORDS and next(_once, False):
        _log.warning("%s", speedups.slowness_warning())
