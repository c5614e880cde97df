"""Let days pass for running brokers. Run as a script, this is `ringlog` on the moved clock.

A broker's wall clock and monotonic clock move together, so it sees time pass and no jump of the
date. Only the timeouts of Raft and of the ZooKeeper session stay in real time. Otherwise each night
would be a day without heartbeats, and the failovers would hide whatever a leader accumulates.
"""

import mmap
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from ringlog.broker.backup.threads import Threads
from ringlog.broker.network import reactor
from ringlog.broker.peers.heartbeats import BrokerHeartbeats
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.client.network import engine
from ringlog.registry.zookeeper import connection
from ringlog.tools.cli import main

DAY_S = 86_400
_REAL_TIME = SimpleNamespace(**vars(time))


class Calendar:
    """The number of days that have passed, in a file that all processes map."""

    def __init__(self, path):
        with path.open("a+b") as file:
            file.truncate(8)
            self._cell = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
        self.program = (sys.executable, __file__, str(path))

    @property
    def day(self):
        return self._cell[0]

    def go_to(self, day):
        self._cell[0] = day

    def moved(self, clock_ns):
        """Return a clock that is ahead of this one by the days that have passed."""
        cell, day_ns = self._cell, DAY_S * 10**9
        return lambda: clock_ns() + cell[0] * day_ns


class _InRealTime:
    """A broker's runtime with the real monotonic clock. A timer fires early when a day passes."""

    def __init__(self, runtime, calendar):
        self._runtime = runtime
        self._calendar = calendar

    def __getattr__(self, name):
        return getattr(self._runtime, name)

    def monotonic_ms(self):
        return _REAL_TIME.monotonic_ns() // 10**6

    def call_at(self, due_ms, callback):
        return self._runtime.call_at(due_ms + self._calendar.day * DAY_S * 1000, callback)


def _keep_raft_in_real_time(calendar):
    init_group = RaftGroup.__init__
    init_heartbeats = BrokerHeartbeats.__init__

    def group(self, *arguments, shell, **named):
        init_group(self, *arguments, shell=_InRealTime(shell, calendar), **named)

    def heartbeats(self, clock, *arguments, **named):
        init_heartbeats(self, _InRealTime(clock, calendar), *arguments, **named)

    RaftGroup.__init__ = group
    BrokerHeartbeats.__init__ = heartbeats


def _run_ringlog():
    calendar = Calendar(Path(sys.argv.pop(1)))
    connection.time = _REAL_TIME
    _keep_raft_in_real_time(calendar)
    time.time_ns = calendar.moved(time.time_ns)
    time.monotonic_ns = calendar.moved(time.monotonic_ns)
    reactor.monotonic_ns = time.monotonic_ns
    engine.monotonic_ns = time.monotonic_ns  # for the clients inside the broker
    Threads.monotonic_s = lambda _self: time.monotonic_ns() / 1e9
    return main()


if __name__ == "__main__":
    sys.exit(_run_ringlog())
