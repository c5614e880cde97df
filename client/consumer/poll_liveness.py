"""Leave the group when the application has stopped polling but the process is still running.

    last polling thread   since then                          the member
    is alive              -                                   stays, with no time limit
    has ended             another thread polls                stays
    has ended             acks arrive, or time remains        stays
    has ended             nothing for `ack_timeout_ms`        leaves, reporting a failure
    had an error in `run` nothing for `ack_timeout_ms`        stays, but gives up its partitions

- With `ack_policy="commit"`, the time is `max_processing_ms`. It also applies to a live thread that
  holds unacknowledged records, except in `run`, whose handlers have limits of their own.
- An `AsyncConsumer` watches its last polling task in the same way. Programs often poll in a
  short-lived task, so the time is at least `max_processing_ms`, and the check is never disabled.
- A record is charged an attempt only if it would have timed out anyway. If several records are
  unacknowledged, the coordinator finds the cause by poison-record isolation.
- The next poll rejoins the group.
- If a thread takes over from one that ended with nothing in flight, the application evidently uses
  short-lived threads, and the check is disabled from then on.
- Once the client has stopped for any reason, nothing is delivered and no acknowledgement succeeds.

The module also decides whether a consumer is closing because the application failed.
"""

import contextlib
import logging
import threading
import types
import weakref
from collections.abc import Callable, Sequence

from ringlog.client.consumer.loops import LOOP_EXITED, Loops
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.ack_timeout import latest_deadline_ms
from ringlog.client.group.acks.in_flight_blocks import OPEN, Block
from ringlog.client.group.failure_reasons import sendable, text_of, traceback_of
from ringlog.client.group.failures.causes import OUTAGES, Cause
from ringlog.client.group.failures.failed_call import (
    GROUP_BACKOFF,
    FailedCall,
    Source,
    is_last_attempt,
)
from ringlog.client.group.failures.hints import RUN_ERROR_HINT
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import MAX_ATTEMPTS
from ringlog.client.group.watchdog import return_leases
from ringlog.client.network import shutdown
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.groups import Hanging
from ringlog.client.record import Record
from ringlog.client.runtime.green import has_ended

log = logging.getLogger("ringlog.client")

HOW_TO_COMMIT = (
    "name what is done: commit(records), or commit({partition: offset}); commit([]) only waits "
    "until the acks are stored"
)
_UNDECODABLE = "the record could not be deserialized and was not acknowledged"
_HINT = (
    "find out why the thread or task ended; the next poll() rejoins, and a `with` block closes "
    "the consumer promptly"
)
_TASK_ENDED = "the task that polled last has ended, and none has taken over in max_processing_ms"
_TOO_SLOW = "records are waiting for commit(), and nothing was polled for {} ms (max_processing_ms)"
_TOO_SLOW_HINT = "poll fewer records or raise max_processing_ms; the next poll() rejoins"


class PollLiveness:
    """Tracks the polling thread. A thread enters this context for the duration of a poll."""

    def __init__(self, core: GroupCore, ahead: PrefetchQueue, agent: FetchAgent) -> None:
        """Start with no polling thread.

        Args:
            core: The member's group state.
            ahead: The prefetch queue.
            agent: The fetch driver, which owns the consumer's lock.
        """
        self._core = core
        self._prefetched = ahead
        self._agent = agent
        self._polling: list[threading.Thread] = []
        """The threads that are currently inside a poll."""
        self._last: weakref.ref[threading.Thread] | None = None
        """The last thread to poll. The reference is weak because it may hold the consumer."""
        self._name = ""
        self.current_task: Callable[[], object] = lambda: None
        """Returns the calling task. An `AsyncConsumer` sets it."""
        self._last_task: weakref.ref[object] | None = None
        self._last_poll_ms = 0
        """The time at which the last poll returned."""
        self._uses_short_lived_threads = False
        self._was_busy = False
        """Whether records were in flight when the member left the group."""
        self._current: Record | None = None
        """The last record received at the last check. An iteration changes it without a poll."""

    # -- Called by polling threads -----------------------------------------------------------

    def __enter__(self) -> None:
        thread = threading.current_thread()
        self._polling.append(thread)
        if self._core.member.run_error:
            self.on_reading()
        has_left = self._was_busy or self._core.member.is_abandoned
        if has_left or (not self.is_last(thread) and self._has_ended):
            with self._agent.changed:
                self._take_over()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        thread = threading.current_thread()
        self._last, self._name, self._last_poll_ms = (
            weakref.ref(thread),
            thread.name,
            monotonic_ms(),
        )
        self._polling.remove(thread)
        with contextlib.suppress(RuntimeError):  # the event loop is gone
            if (task := self.current_task()) is not None:
                self._last_task = weakref.ref(task)

    def on_run_failed(self, error: BaseException, *, logs: bool) -> None:
        """Report the error that ends a run. Pass `logs` if nobody may be waiting for it."""
        member = self._core.member
        why = sendable(f"run() has ended with an error: {text_of(error)}")
        if logs:
            # The text of ringlog's own errors has the cause and the next step.
            log.error(
                "group %s: run() has ended with an error: %s",
                member.group_id,
                error if isinstance(error, RinglogError) else text_of(error),
                exc_info=None if isinstance(error, RinglogError) else error,
            )
        with self._agent.changed:
            if member.is_gone or self._core.backlog.handlers:  # another run may go on
                return
            member.set_run_error(why)
            self._last_poll_ms = monotonic_ms()
        with contextlib.suppress(RinglogError):  # the client has stopped
            self._agent.wake()

    def on_reading(self) -> None:
        """Withdraw the report of a failed run, because the application reads again."""
        with self._agent.changed:
            self._core.member.set_run_error("")
            self._core.member.set_hanging(None)

    def is_last(self, thread: threading.Thread) -> bool:
        """Return True if `thread` was the last to poll."""
        return self._last is not None and self._last() is thread

    @property
    def is_caller_last(self) -> bool:
        """Whether the calling thread was the last to poll."""
        return self.is_last(threading.current_thread())

    @property
    def is_caller_main(self) -> bool:
        """Whether the caller is the main thread."""
        return threading.current_thread() is threading.main_thread()

    @property
    def is_main_last(self) -> bool:
        """Whether the main thread was the last to poll."""
        return self.is_last(threading.main_thread())

    @property
    def _has_ended(self) -> bool:
        return self._last is not None and has_ended(self._last())

    @property
    def end_reason(self) -> str | None:
        """A message saying that the last polling thread has ended, or None if it has not."""
        if not self._has_ended:
            return None
        return (
            f"thread {self._name!r} polled last and has ended, and no other thread has taken over"
        )

    def _take_over(self) -> None:
        member = self._core.member
        if not (self._was_busy if member.is_abandoned else self._is_busy):
            self._uses_short_lived_threads = True
        self._was_busy = False
        if member.is_abandoned:
            member.join(member.topics)
            self._agent.wake()

    @property
    def _is_busy(self) -> bool:
        return any(one.has_open for one in self._core.in_flight.partitions.values())

    # -- Called when closing -----------------------------------------------------------------

    def failure_reason(
        self, error_at_creation: BaseException | None, *, is_dropped: bool
    ) -> Exception | str | None:
        """Return the application failure that is closing the consumer, or None.

        Args:
            error_at_creation: The exception being handled when the consumer was created. It is
                ignored.
            is_dropped: Whether the consumer is being closed because it was garbage-collected.
        """
        if is_dropped:
            return self.end_reason
        error = shutdown.current_exception(of_main=self.is_main_last)
        if isinstance(error, InvalidArgument) and error.hint == HOW_TO_COMMIT:
            error = error.__context__  # no record is at fault, but `finally` may hide an error
        if isinstance(error, GeneratorExit):
            return LOOP_EXITED  # the code that consumed the generator may have failed
        if isinstance(error, SystemExit):
            # With `sys.exit` in an `except` block, the caught exception is the real cause.
            error = error.__context__
        is_older = error is error_at_creation
        return error if isinstance(error, Exception) and not is_older else None

    def leave(self, reason: Exception | str | None, loops: Loops) -> None:
        """Take back unfinished records. With a `reason`, fail the one being processed.

        Records that handlers of `run` still hold never fail here, since a handler's error is a
        nack. But a batch that hangs is reported as a crash, so that the group finds the cause.
        """
        core = self._core
        items = self._prefetched.in_progress
        in_progress = [record for item in items for record in item.records]
        late_ms = (core.in_flight.late_ms(record) for item in items for record in item.batch)
        if any(when <= monotonic_ms() for when in filter(None, late_ms)):
            core.member.fail()
        _warn_of_unfinished([one for one in in_progress if core.in_flight.late_ms(one) is not None])
        core.take_backs.take_back(in_progress)
        abandon_records(core, self._prefetched, reason, loops)

    # -- Called on the I/O thread ------------------------------------------------------------

    def tick(self, now_ms: int) -> int | None:
        """Leave the group if polling has stopped. Return the time of the next check, or None."""
        core, in_flight = self._core, self._core.in_flight
        why = None if self._uses_short_lived_threads else self.end_reason
        why = core.member.run_error or why
        time_ms = core.ack_timeout_ms
        if why is None and self._last_task is not None and has_ended(self._last_task()):
            why, time_ms = _TASK_ENDED, max(time_ms, core.max_processing_ms)
        if why is None and not in_flight.timeouts.waits_for_commit:
            return None
        with self._agent.changed:
            if self._polling or core.member.is_gone:
                return None
            has_moved = in_flight.current is not self._current or core.backlog.handlers
            if has_moved and why in {None, _TASK_ENDED}:
                self._current, self._last_poll_ms = in_flight.current, now_ms
            until_ms = max(self._last_poll_ms, in_flight.timeouts.last_ack_ms) + time_ms
            if now_ms >= until_ms:
                until_ms = latest_deadline_ms(in_flight.partitions.values(), time_ms)
            if now_ms < until_ms:
                return until_ms
            if core.member.run_error:
                self._hand_over()
            elif why is not None:
                self._abandon_group(why, _HINT)
            elif self._was_busy or any(one.is_in_use for one in core.partitions.values()):
                self._abandon_group(_TOO_SLOW.format(time_ms), _TOO_SLOW_HINT)
            return None

    def on_client_ended(self, error: RinglogError) -> None:
        """Stop deliveries and acknowledgements, and warn if the member did not leave cleanly."""
        core = self._core
        with self._agent.changed:
            is_abrupt = not core.in_flight.is_over and bool(core.partitions)
            core.in_flight.end()
            self._prefetched.drop(core.partitions.keys())
        if is_abrupt:
            text = (
                "group %s: this member stopped as if it had crashed, and its last "
                "acknowledgements may be lost: %s"
            )
            log.warning(text, core.member.group_id, error)

    def _hand_over(self) -> None:
        """Give the work to other members. If this one left, an empty group would report "ok"."""
        core = self._core
        if core.member.hanging is None:
            return_leases(core, self._prefetched, also_delivered=True)
            core.take_backs.take_back(self._prefetched.drop(core.partitions.keys()))
            core.member.set_hanging(Hanging(core.member.run_error, RUN_ERROR_HINT, []))
            core.in_flight.request_step(sends_acks=True)

    def _abandon_group(self, why: str, hint: str) -> None:
        core = self._core
        core.grants.uncommitted.update(
            name for name, one in core.partitions.items() if one.is_in_use
        )
        self._was_busy = self._was_busy or self._is_busy
        is_known = abandon_records(core, self._prefetched, why)
        if is_known and not all(one.outbox.is_settled for one in core.partitions.values()):
            return  # wait until the failure is stored
        core.member.abandon(why, hint)
        log.warning("group %s: this member is leaving: %s; %s", core.member.group_id, why, hint)


def abandon_records(
    core: GroupCore,
    prefetched: PrefetchQueue,
    reason: Exception | str | None,
    loops: Loops | None = None,
) -> bool:
    """Take back the prefetched records of an application that has stopped, and fail the cause.

    An exception fails the current record, or else the oldest unanswered one. In a batch, that is a
    guess. So unless it is an outage, or a loop has failed at its first try, the member leaves as
    after a crash instead, and the result is False. The group then charges the oldest record one
    attempt, never its last, and isolation finds the poison record.
    """
    in_flight = core.in_flight
    core.take_backs.take_back(prefetched.drop(core.partitions.keys()))
    undecodable = [
        (block, block.base)
        for deliveries in in_flight.partitions.values()
        for block in deliveries.blocks
        if block.is_undecodable and OPEN in block.marks and not block.is_error_pending
    ]
    for place in undecodable:
        _fail_stopped(core, *place, reason or _UNDECODABLE)
    if undecodable or reason is None:
        return True
    current, unreached = (None, set()) if loops is None else loops.position()
    suspects = [one for one in in_flight.unanswered() if one not in unreached]
    if not suspects:
        return True
    block, offset = current if current is not None and current in suspects else suspects[0]
    is_current = (block, offset) == current
    if len(suspects) == 1 and (is_current or not block.poll_batch or block.poll_batch.is_single):
        _fail_stopped(core, block, offset, reason)
        return True
    settings = core.member.group_settings
    if isinstance(reason, Exception) and not is_last_attempt(block.record_at(offset), settings):
        is_first_try = is_current and all(one.attempt == 1 for one, _ in suspects)
        cause, _ = core.failures.diagnose(reason)
        if is_first_try or cause in OUTAGES:
            _fail_stopped(core, block, offset, reason)
            return True
    core.member.fail()
    return False


def _fail_stopped(core: GroupCore, block: Block, offset: int, reason: Exception | str) -> None:
    """Fail the record at which the application has stopped."""
    max_attempts = core.member.group_settings.max_attempts or MAX_ATTEMPTS
    error = reason if isinstance(reason, Exception) else None
    cause, response = core.failures.diagnose(error)
    call = FailedCall(
        [block.record_at(offset)],
        Source.CONSUMER,
        Cause.POSTPONED if cause is Cause.REJECTED else cause,  # only a handler's is a decision
        text_of(reason),
        traceback_of(reason),
        delay_ms=0 if block.attempt < max_attempts else GROUP_BACKOFF,  # as after a crash
        response=response,
        error=error,
    )
    now_ms = monotonic_ms()
    if error is None:  # its thread has ended, and its ack timeout must not come first
        core.failures.apply([core.failures.judge_one(call, now_ms)], now_ms)
    else:
        core.failures.fail(call, now_ms)


def _warn_of_unfinished(records: Sequence[Record]) -> None:
    """Warn about handlers that outlive `close`, which would otherwise appear to succeed."""
    if records:
        first = records[0]
        log.warning(
            "%s-%d: close() did not wait for the handler at offset %d%s, so its result "
            "is ignored and the record will be redelivered; close(timeout) gives "
            "handlers half of the timeout",
            first.topic,
            first.partition,
            first.offset,
            f" (and {len(records) - 1} more)" if len(records) > 1 else "",
        )
