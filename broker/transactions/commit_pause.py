"""Delays a coordinator's commit decisions while the backup reads the ends of the logs.

A pause is kept only in memory, and ends by itself. The backup's safety does not depend on a clock:
it asks afterwards whether any commit was decided, and a new coordinator does not know its token.
"""

from collections.abc import Callable

from ringlog.broker.transactions.calls import Calls

POLL_MS = 5


class CommitPause:
    """The pause of one coordinator, for one leadership term."""

    def __init__(self, calls: Calls, monotonic_ms: Callable[[], int]) -> None:
        self._calls = calls
        self._monotonic_ms = monotonic_ms
        self._until_ms = 0
        self._token: int | None = None
        self._is_broken = False

    def begin(self, token: int, duration_ms: int) -> None:
        """Start a pause. A repeated request neither extends it nor hides a commit."""
        if token != self._token:
            self._token = token
            self._is_broken = False
            self._until_ms = self._monotonic_ms() + duration_ms

    def end(self, token: int) -> None:
        """Let commits continue."""
        if token == self._token:
            self._until_ms = 0

    def note_commit(self) -> None:
        """Record that a commit has been decided."""
        self._is_broken = True

    def has_held(self, token: int) -> bool:
        """Return True if no commit was decided since the pause with this token began."""
        return token == self._token and not self._is_broken

    async def wait(self, is_done: Callable[[], bool] = lambda: False) -> None:
        """Return when the pause is over, or as soon as `is_done` is true."""
        while self._monotonic_ms() < self._until_ms and not is_done():
            await self._calls.sleep(POLL_MS)
