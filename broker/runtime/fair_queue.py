"""Whose request gets a worker next: connections take turns.

Owns the queues of what clients may ask for at will and only a worker can do: cold reads, searches
by time, digests. Must not know what a job does.

Invariants:
    WT1 A connection has one job at the workers at most, and all together `JOBS_PER_THREAD` for
        each thread: the broker's own work, and operations on topics, wait behind no more.
    WT2 Jobs of one connection begin in their order. Between two of them every other connection
        that waits gets a turn.
    WT3 A job is made when its turn has come, so what it reads is held by those of WT1 alone.
    WT4 A job that had to wait is not made for a connection that has ended: it fails.

Source: round robin over flows (Nagle, RFC 970).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from ringlog.broker.runtime.interface import Reply, Shell
from ringlog.client.errors import Busy

T = TypeVar("T")

JOBS_PER_THREAD = 2
"""One runs and one is at hand: a worker does not idle until the reactor has heard of its end."""


class _Job(NamedTuple):
    reply: Reply
    make: Callable[[], Callable[[], Any]]
    on_done: Callable[[Any, Exception | None], None]


class WorkerTurns:
    """One per broker, on the reactor thread."""

    def __init__(self, shell: Shell, *, threads: int) -> None:
        self._shell = shell
        self._free = JOBS_PER_THREAD * threads
        self._waiting: dict[bytes, deque[_Job]] = {}
        """Of each connection that has a job at the workers, or is in `_line`."""
        self._line: deque[bytes] = deque()

    def must_wait(self, reply: Reply) -> bool:
        """Whether a job for this request would not begin at once."""
        return not self._free or bool(self._line) or reply.sender in self._waiting

    def run(
        self,
        reply: Reply,
        make: Callable[[], Callable[[], T]],
        on_done: Callable[[T | None, Exception | None], None],
    ) -> None:
        """At its turn, perhaps at once, call `make`; then as `Shell.run` with what that gives."""
        job, sender = _Job(reply, make, on_done), reply.sender
        if not self.must_wait(reply):
            self._begin(job)
        elif sender in self._waiting:
            self._waiting[sender].append(job)
        else:
            self._waiting[sender] = deque([job])
            self._line.append(sender)

    def _begin(self, job: _Job) -> None:
        self._shell.run(job.make(), partial(self._ended, job))
        self._free -= 1
        self._waiting.setdefault(job.reply.sender, deque())

    def _ended(self, job: _Job, result: object, error: Exception | None) -> None:
        # While it still has the turn: the next piece of its request queues like any other job.
        job.on_done(result, error)
        self._free += 1
        self._to_end_of_line(job.reply.sender)
        while self._free and self._line:
            sender = self._line.popleft()
            following = self._waiting[sender].popleft()
            if following.reply.is_awaited:
                self._begin(following)
            else:
                following.on_done(None, Busy("its connection has ended", hint="ask again"))
                self._to_end_of_line(sender)

    def _to_end_of_line(self, sender: bytes) -> None:
        if self._waiting[sender]:
            self._line.append(sender)
        else:
            del self._waiting[sender]
