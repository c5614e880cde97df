"""Keep the application's log handlers from failing the code that logs.

`logging` passes on whatever a handler or a filter raises. Django's ORM, for example, raises in an
event loop, so a handler that stores entries in a database would end an asyncio consumer's run.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class _Held:
    """The entries of one `holding_errors` block."""

    records: list[logging.LogRecord] = field(default_factory=list)
    is_open: bool = True
    """A callback or task that the block schedules has a copy of its context, and runs after it."""


_held: ContextVar[_Held | None] = ContextVar("held_errors", default=None)


def contain_errors(logger: logging.Logger) -> logging.Logger:
    """Make one of ringlog's loggers print its handlers' exceptions instead of raising them."""

    def handle(record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR and (held := _held.get()) is not None and held.is_open:
            held.records.append(record)
            return
        try:
            type(logger).handle(logger, record)
        except Exception:  # noqa: BLE001 reported as the standard handlers report their errors
            logging.Handler().handleError(record)

    logger.handle = handle  # type: ignore[method-assign]  # only on ringlog's own logger
    return logger


@contextmanager
def holding_errors() -> Iterator[list[logging.LogRecord]]:
    """Collect the block's entries of level ERROR, which the caller must write unless it raises."""
    held = _Held()
    token = _held.set(held)
    try:
        try:
            yield held.records
        finally:
            held.is_open = False
            _held.reset(token)
    except BaseException:
        write(held.records)
        raise


def write(records: list[logging.LogRecord]) -> None:
    """Pass entries to their loggers' handlers."""
    for record in records:
        logging.getLogger(record.name).handle(record)


def write_outside_loop(records: list[logging.LogRecord]) -> list[logging.LogRecord]:
    """Do the same on a thread, and return the entries for which a handler needs the event loop."""
    refused = []
    for record in records:
        logger = logging.getLogger(record.name)
        try:
            type(logger).handle(logger, record)
        except RuntimeError:  # as from `asyncio.create_task`
            refused.append(record)
        except Exception:  # noqa: BLE001 as in `contain_errors`
            logging.Handler().handleError(record)
    return refused
