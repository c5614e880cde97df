"""Keep the application's log handlers from failing the code that logs.

`logging` passes on whatever a handler or a filter raises. Django's ORM, for example, raises in an
event loop, so a handler that stores entries in a database would end an asyncio consumer's run.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

Deferred = list[tuple[logging.Handler, logging.LogRecord]]

_BLOCKING = {
    "django.utils.log.AdminEmailHandler.emit",
    "logging.handlers.HTTPHandler.emit",
    "logging.handlers.SMTPHandler.emit",
}
"""These wait for a server, and work on any thread. Any other handler may need the event loop or
its thread, and some, such as loguru's, drop an entry in silence if no loop is running."""

unnamed = logging.getLogger("ringlog.unnamed")
"""No application names this logger, so it is disabled only together with all existing loggers.

It is created here so that it exists as early as ringlog's other loggers.
"""


@dataclass
class _Block:
    """One `deferring_errors` block."""

    deferred: Deferred = field(default_factory=list)
    is_open: bool = True
    """A callback or task that the block schedules has a copy of its context, and runs after it."""


_block: ContextVar[_Block | None] = ContextVar("deferring_errors", default=None)


class _StandIn(logging.Handler):
    """Passes an entry to a handler, or defers it if the handler blocks or raises."""

    def __init__(self, handler: logging.Handler, deferred: Deferred) -> None:
        super().__init__(handler.level)
        self._handler = handler
        self._deferred = deferred

    def handle(self, record: logging.LogRecord) -> bool:
        emit = getattr(self._handler, "emit", None)
        name = f"{getattr(emit, '__module__', '')}.{getattr(emit, '__qualname__', '')}"
        if name not in _BLOCKING:
            with suppress(Exception):  # `write` reports an exception that happens again
                return self._handler.handle(record)
        self._deferred.append((self._handler, record))
        return True


def _with_stand_ins(logger: logging.Logger, deferred: Deferred) -> logging.Logger:
    """Return a copy of a logger, which has a stand-in for each handler that its entries reach.

    Error trackers hook into `Logger.callHandlers`, so the handlers are not called directly.
    """
    twin = object.__new__(type(logger))  # `copy` would return the logger itself
    vars(twin).update(vars(logger), handlers=[], propagate=False)
    reached: logging.Logger | None = logger
    while reached is not None:
        twin.handlers += [_StandIn(one, deferred) for one in reached.handlers]
        reached = reached.parent if reached.propagate else None
    return twin


def contain_errors(logger: logging.Logger) -> logging.Logger:
    """Make one of ringlog's loggers print its handlers' exceptions instead of raising them."""

    def handle(record: logging.LogRecord) -> None:
        try:
            if record.levelno >= logging.ERROR and (block := _block.get()) and block.is_open:
                type(logger).handle(_with_stand_ins(logger, block.deferred), record)
            else:
                type(logger).handle(logger, record)
        except Exception:  # noqa: BLE001 reported as the standard handlers report their errors
            logging.Handler().handleError(record)

    logger.handle = handle  # type: ignore[method-assign]  # only on ringlog's own logger
    return logger


@contextmanager
def deferring_errors() -> Iterator[Deferred]:
    """Collect the block's entries of level ERROR for the handlers that an event loop cannot run.

    Unless the block raises, the caller must `write` them on a thread.
    """
    block = _Block()
    token = _block.set(block)
    try:
        try:
            yield block.deferred
        finally:
            block.is_open = False
            _block.reset(token)
    except BaseException:
        write(block.deferred)
        raise


def write(deferred: Deferred) -> None:
    """Pass each entry to its handler."""
    for handler, record in deferred:
        try:
            handler.handle(record)
        except BaseException:  # noqa: BLE001 even `SystemExit` would only end this thread
            logging.Handler().handleError(record)
