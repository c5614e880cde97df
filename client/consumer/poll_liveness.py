"""Leave the group when the polling thread has ended but the process is still running.

    last polling thread   since then                          the member
    is alive              -                                   stays, with no time limit
    has ended             another thread polls                stays
    has ended             acks arrive, or time remains        stays
    has ended             nothing for `ack_timeout_ms`        leaves, reporting a failure

- A record is charged an attempt only if it would have timed out anyway. If several records are
  unacknowledged, the coordinator finds the cause by poison-record isolation.
- The next poll rejoins the group.
- If a thread takes over from one that ended with nothing in flight, the application evidently uses
  short-lived threads, and the check is disabled from then on.
- Once the client has stopped for any reason, nothing is delivered and no acknowledgement succeeds.

The module also decides whether a consumer is closing because the application failed.
"""

import logging
import threading
import types
import weakref
from collections.abc import Sequence

from ringlog.client.consumer.iterations import LEFT
from ringlog.client.errors import RinglogError
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.ack_timeout import promised_ms
from ringlog.client.group.failure_reasons import reason_of
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import MAX_ATTEMPTS
from ringlog.client.network import shutdown
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

_HINT = (
    "find out why the thread ended; the next poll() rejoins, and a `with` block closes the "
    "consumer promptly"
)


class Presence:
    """Tracks the polling thread. A thread enters this context for the duration of a poll."""

    def __init__(self, core: GroupCore, ahead: Ahead, agent: FetchAgent) -> None:
        """Start with no polling thread.

        Args:
            core: The member's group state.
            ahead: The prefetch queue.
            agent: The fetch driver, which owns the consumer's lock.
        """
        self._core = core
        self._ahead = ahead
        self._agent = agent
        self._here: list[threading.Thread] = []
        """The threads that are currently inside a poll."""
        self._last: weakref.ref[threading.Thread] | None = None
        """The last thread to poll. The reference is weak because it may hold the consumer."""
        self._name = ""
        self._left_ms = 0
        """The time at which the last poll returned."""
        self._take_turns = False
        self._was_busy = False
        """Whether records were in flight when the member left the group."""

    # -- Called by polling threads -----------------------------------------------------------

    def __enter__(self) -> None:
        thread = threading.current_thread()
        self._here.append(thread)
        if not self.is_last(thread) and self._has_ended:
            with self._agent.changed:
                self._take_over()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        thread = threading.current_thread()
        self._last, self._name, self._left_ms = weakref.ref(thread), thread.name, monotonic_ms()
        self._here.remove(thread)

    def is_last(self, thread: threading.Thread) -> bool:
        """Return True if `thread` was the last to poll."""
        return self._last is not None and self._last() is thread

    @property
    def is_of_main(self) -> bool:
        """Whether the main thread was the last to poll."""
        return self.is_last(threading.main_thread())

    @property
    def _has_ended(self) -> bool:
        last = self._last
        thread = None if last is None else last()
        return last is not None and (thread is None or not thread.is_alive())

    @property
    def end(self) -> str | None:
        """A message saying that the last polling thread has ended, or None if it has not."""
        if not self._has_ended:
            return None
        return (
            f"thread {self._name!r} polled last and has ended, and no other thread has taken over"
        )

    def _take_over(self) -> None:
        member = self._core.member
        if not (self._was_busy if member.is_deserted else self._is_busy):
            self._take_turns = True
        self._was_busy = False
        if member.is_deserted:
            member.join(member.topics)
            self._agent.wake()

    @property
    def _is_busy(self) -> bool:
        return any(one.has_open for one in self._core.held.partitions.values())

    # -- Called when closing -----------------------------------------------------------------

    def why_left(self, begun_amid: BaseException | None, *, is_dropped: bool) -> str | None:
        """Return the application failure that is closing the consumer, or None.

        Args:
            begun_amid: The exception being handled when the consumer was created. It is ignored.
            is_dropped: Whether the consumer is being closed because it was garbage-collected.
        """
        if is_dropped:
            return self.end
        error = shutdown.error_in_flight(of_main=self.is_of_main)
        if isinstance(error, GeneratorExit):
            return LEFT  # the code that consumed the generator may have failed
        if isinstance(error, SystemExit):
            # With `sys.exit` in an `except` block, the caught exception is the real cause.
            error = error.__context__
        is_older = error is begun_amid
        return reason_of(error) if isinstance(error, Exception) and not is_older else None

    def leave(self, reason: str | None) -> None:
        """Take back unfinished records. With a `reason`, fail the one being processed.

        Records that handlers of `run` still hold never fail here, since a handler's error is a
        nack.
        """
        core, in_hand = self._core, [turn.record for turn in self._ahead.in_hand]
        _tell_of_unfinished([one for one in in_hand if core.held.late_ms(one) is not None])
        core.give_back(in_hand)
        give_up(core, self._ahead, reason)

    # -- Called on the I/O thread ------------------------------------------------------------

    def turn(self, now_ms: int) -> int | None:
        """Leave the group if polling has stopped. Return the time of the next check, or None."""
        if self._take_turns or not self._has_ended:
            return None
        with self._agent.changed:
            core = self._core
            if self._here or core.member.is_gone:
                return None
            heard_ms = max(self._left_ms, core.held.timing.heard_ms)
            time_ms = core.ack_timeout_ms
            until_ms = max(heard_ms + time_ms, promised_ms(core.held.partitions.values(), time_ms))
            if now_ms < until_ms:
                return until_ms
            self._desert()
            return None

    def on_client_ended(self, error: RinglogError) -> None:
        """Stop deliveries and acknowledgements, and warn if the member did not leave cleanly."""
        core = self._core
        with self._agent.changed:
            is_abrupt = not core.held.is_over and bool(core.holdings)
            core.held.end()
            self._ahead.drop(core.holdings.keys())
        if is_abrupt:
            text = (
                "group %s: this member stopped as if it had crashed, and its last "
                "acknowledgements may be lost: %s"
            )
            log.warning(text, core.member.group_id, error)

    def _desert(self) -> None:
        core, why = self._core, self.end
        assert why is not None, "the polling thread has ended"
        self._was_busy = self._was_busy or self._is_busy
        is_known = give_up(core, self._ahead, why)
        if is_known and not all(one.is_settled for one in core.holdings.values()):
            return  # wait until the failure is stored
        core.member.desert(why, _HINT)
        log.warning("group %s: this member is leaving: %s; %s", core.member.group_id, why, _HINT)


def give_up(core: GroupCore, ahead: Ahead, reason: str | None) -> bool:
    """Take back the prefetched records of an application that has stopped.

    If it stopped because of an error (`reason`), the record being processed is charged an attempt.
    If that record is unknown, the coordinator isolates the suspects as after a crash.

    Returns:
        False if the failed record is unknown.
    """
    core.give_back(ahead.drop(core.holdings.keys()))
    is_known = core.held.give_up(reason, core.member.in_force.max_attempts or MAX_ATTEMPTS)
    if not is_known:
        core.member.fail()
    return is_known


def _tell_of_unfinished(records: Sequence[Record]) -> None:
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
