"""A blocking consumer that shares its I/O thread and connections with others."""

from collections.abc import Callable
from typing import Any

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.core import CLOSE_TIMEOUT_S
from ringlog.client.consumer.sync import Consumer
from ringlog.client.fetch.gaps import Lost, accept_gaps
from ringlog.client.network.io_thread import Client, monotonic_ms
from ringlog.client.network.shared_io import SharedIo
from ringlog.client.record import Record
from ringlog.client.runtime.forks import FORK_MARK
from ringlog.client.runtime.green import let_others_run
from ringlog.client.runtime.signal_safe import Monitor

_OUTAGE_MS = 4_000
"""A close that takes this long has waited for the brokers in vain."""


class _NotifyingMonitor(Monitor):
    on_change: Callable[[], None]

    def notify_all(self) -> None:
        super().notify_all()
        self.on_change()


class SharedConsumer(Consumer):
    """A consumer for pub/sub and Celery, where a process may have hundreds.

    `on_change` is called whenever a waiting `poll` would wake up, so `poll(0)` after each call
    replaces a thread that waits. It runs on any thread with the lock held, and must not block.
    """

    def __init__(self, io: SharedIo, on_change: Callable[[], None], **settings: Any) -> None:  # noqa: ANN401 those of `Consumer`
        self._io = io
        self._on_change = on_change
        super().__init__(on_lost=accept_gaps, **settings)

    def _begin(
        self,
        config: ConsumerConfig,
        client: Client,
        on_lost: Callable[[Lost], object] | None = None,
        changed: Monitor | None = None,
    ) -> None:
        changed = _NotifyingMonitor()
        changed.on_change = self._on_change
        group_id = None if config.group is None else config.group.group_id
        super()._begin(config, self._io.open(client.config, group_id), on_lost, changed)
        self._fetcher.uses_sessions = False
        self._poller.deserializing.passes_chunked = True
        self._in_flight.timeouts.is_applications = False

    def next_record(self, timeout: float, min_leases: int) -> Record | None:
        """Do one step of an iteration, or return None after `timeout` seconds. One thread calls it.

        Unlike those of a larger `poll`, the records that wait for later calls stay the consumer's.
        Their ack timeouts have not started, and they return to the group if the calls stop.
        `min_leases` is how many to lease ahead in `shared` mode, however slow the application is.
        """
        if not self._may_pop:
            let_others_run()
            self._client.check_not_io_thread("receive()")
            if self._group is not None:
                self._group.core.backlog.note_poll(min_leases)
            self._run(self._poller.fill(monotonic_ms() + int(timeout * 1000)))
        try:
            record = self._prefetched.pop()
        except IndexError:  # none came, or the I/O thread has just returned them to the group
            return None
        if self._group is not None:
            self._in_flight.current = record
        return record

    @property
    def _may_pop(self) -> bool:
        """Whether a record is prefetched, and `fill` would have nothing to do before it."""
        if not (self._prefetched and FORK_MARK[0]) or self._closed:
            return False
        if self._group is None:
            return True
        core = self._group.core
        if core.has_events or not self._group.liveness.is_caller_last:
            return False
        return core.member.session_left_ms(monotonic_ms()) > 0

    def close(self, timeout: float | None = None) -> None:
        """See `Consumer.close`. In an outage, only the first of several waits for the brokers."""
        began_ms = monotonic_ms()
        if began_ms < self._io.gave_up_ms + _OUTAGE_MS and self._client.network.unreachable_error:
            self._end(CLOSE_TIMEOUT_S)
            return
        super().close(timeout)
        if monotonic_ms() - began_ms >= _OUTAGE_MS:
            self._io.gave_up_ms = monotonic_ms()
