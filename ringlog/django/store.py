"""`DjangoStore`, which keeps the ids of `idempotent` in a Django database."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar

from django.db import connections, transaction

from ringlog._outbox.processed_ids import DatabaseStore, Result, no_wait
from ringlog.client.errors import InvalidArgument
from ringlog.client.network.engine import wall_ms
from ringlog.idempotency import DEFAULT_TTL_MS

_is_kept: ContextVar[bool] = ContextVar("is_kept")
"""Whether the innermost running call is to be committed."""


class DjangoStore(DatabaseStore):
    """Runs each handler call in `transaction.atomic`, and commits the message's id in it."""

    def __init__(
        self,
        *,
        using: str = "default",
        ttl_ms: int = DEFAULT_TTL_MS,
        clock_ms: Callable[[], int] = wall_ms,
    ) -> None:
        """Remember each id for `ttl_ms`, in the database with the alias `using`."""
        super().__init__(ttl_ms, clock_ms)
        self._using = using

    def _check_handler(self, *, is_async: bool) -> None:
        if is_async:
            raise InvalidArgument(
                "Django has no transactions in async code", hint="make the handler a plain def"
            )

    @contextmanager
    def turn(self, message_id: str) -> Iterator[Future[None]]:  # noqa: ARG002 `begin` locks it
        """Run the call in a transaction."""
        token = _is_kept.set(False)
        try:
            with transaction.atomic(self._using):
                yield no_wait()
                if not _is_kept.get():
                    transaction.set_rollback(rollback=True, using=self._using)
        finally:
            _is_kept.reset(token)

    def _keep(self) -> None:
        _is_kept.set(True)

    def _is_mysql(self) -> bool:
        return bool(connections[self._using].vendor == "mysql")

    def _execute(self, statement: str) -> Result:
        with connections[self._using].cursor() as cursor:
            cursor.execute(statement)
            return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)
