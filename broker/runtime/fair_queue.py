"""Round-robin scheduling of client requests on the worker threads.

Clients can request any number of uncached reads, timestamp lookups and digests, all of which need a
worker. This queue stops one connection from monopolizing the workers (see RFC 970):

- At most one job per connection, and `JOBS_PER_THREAD` per thread in total, are submitted to the
  pool. The broker's own jobs therefore never wait behind more than that.
- A connection's jobs start in order. Between two of them, every other waiting connection gets to
  run one.
- A job is only built when it is about to start, so waiting requests hold no record data.
- A waiting job fails without being built if its connection has closed.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.client.errors import Busy

JOBS_PER_THREAD = 2
"""One running job and one queued, so that a worker does not idle until the reactor reacts."""


class _Job(NamedTuple):
    reply: Reply
    make: Callable[[], Callable[[], Any]]
    on_done: Callable[[Any, Exception | None], None]


class FairQueue:
    """Per-connection job queues in front of the worker pool. Reactor thread only."""

    def __init__(self, shell: Runtime, *, threads: int) -> None:
        self._runtime = shell
        self._free = JOBS_PER_THREAD * threads
        self._waiting: dict[bytes, deque[_Job]] = {}
        """The waiting jobs of each connection that has a job in the pool or is in `_ready`."""
        self._ready: deque[bytes] = deque()

    def must_wait(self, reply: Reply) -> bool:
        """Return True if a job for this request could not start immediately."""
        return not self._free or bool(self._ready) or reply.sender in self._waiting

    def run[T](
        self,
        reply: Reply,
        make: Callable[[], Callable[[], T]],
        on_done: Callable[[T | None, Exception | None], None],
    ) -> None:
        """Queue a job for the request's connection, or start it now if it need not wait.

        When the job starts, `make` is called on the reactor thread. The function that it returns
        runs on a worker, as in `Runtime.run`.
        """
        job, sender = _Job(reply, make, on_done), reply.sender
        if not self.must_wait(reply):
            self._begin(job)
        elif sender in self._waiting:
            self._waiting[sender].append(job)
        else:
            self._waiting[sender] = deque([job])
            self._ready.append(sender)

    def _begin(self, job: _Job) -> None:
        self._runtime.run(job.make(), partial(self._on_job_done, job))
        self._free -= 1
        self._waiting.setdefault(job.reply.sender, deque())

    def _on_job_done(self, job: _Job, result: object, error: Exception | None) -> None:
        # Call back before freeing the slot, so that a follow-up job for the same request has to
        # queue like any other.
        job.on_done(result, error)
        self._free += 1
        self._requeue(job.reply.sender)
        while self._free and self._ready:
            sender = self._ready.popleft()
            next_job = self._waiting[sender].popleft()
            if next_job.reply.is_connected:
                self._begin(next_job)
            else:
                next_job.on_done(None, Busy("the connection was closed", hint="retry the request"))
                self._requeue(sender)

    def _requeue(self, sender: bytes) -> None:
        if self._waiting[sender]:
            self._ready.append(sender)
        else:
            del self._waiting[sender]
