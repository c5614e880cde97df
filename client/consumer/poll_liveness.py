"""Whether anybody is left who polls a consumer whose process lives.

Owns who polls, how long silence is waited for once that thread has ended, and what the application
leaves behind when it fails. Must not know requests.

    who polled last   since then                          the member
    lives             -                                   stays: it may work for as long as it likes
    has ended         another thread polls                stays
    has ended         verdicts come, or time is left      stays: others work on what it got
    has ended         nothing, for `ack_timeout_ms`       leaves, as one whose application failed

Invariants:
    PS1 Nobody is blamed who would not have failed by its time (`client.group.poll_timeout`); of
    several
        records without a verdict nobody knows which it was, and the coordinator finds out.
    PS2 The next poll joins again.
    PS3 Where a thread took over from one that had ended and left nothing open, they take turns:
        silence between two of them says nothing from then on.
    PS4 Once the client has ended, however, nothing is handed out and no verdict seems to count.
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

_HINT = "see why it ended; the next poll joins again, and `with` closes a consumer in time"


class Presence:
    """See the module. An `Agent` of `network.io_thread`, and a context in which a thread polls."""

    def __init__(self, core: GroupCore, ahead: Ahead, agent: FetchAgent) -> None:
        """Nobody has polled yet.

        Args:
            core: what the member holds.
            ahead: what was taken out of it and nobody has begun with.
            agent: has the lock.
        """
        self._core = core
        self._ahead = ahead
        self._agent = agent
        self._here: list[threading.Thread] = []
        """Those that are amid a poll."""
        self._last: weakref.ref[threading.Thread] | None = None
        """Who polled last; weak, because a thread may hold the consumer."""
        self._name = ""
        self._left_ms = 0
        """When that poll ended."""
        self._take_turns = False
        self._was_busy = False
        """Whether the member left while something was open."""

    # -- Whoever polls -------------------------------------------------------------------------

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
        """Whether no other has polled since this one did."""
        return self._last is not None and self._last() is thread

    @property
    def is_of_main(self) -> bool:
        """Whether the main thread polled last."""
        return self.is_last(threading.main_thread())

    @property
    def _has_ended(self) -> bool:
        last = self._last
        thread = None if last is None else last()
        return last is not None and (thread is None or not thread.is_alive())

    @property
    def end(self) -> str | None:
        """Why nobody polls any more; None: the thread that did lives."""
        if not self._has_ended:
            return None
        return f"thread {self._name!r} polled last and has ended, and nobody has gone on since"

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

    # -- Whoever closes ------------------------------------------------------------------------

    def why_left(self, begun_amid: BaseException | None, *, is_dropped: bool) -> str | None:
        """The failure of the application because of which it closes; None: there is none.

        Args:
            begun_amid: an error that was being handled when the consumer was made.
            is_dropped: whether it is closed because nobody refers to it any more.
        """
        if is_dropped:
            return self.end
        error = shutdown.error_in_flight(of_main=self.is_of_main)
        if isinstance(error, GeneratorExit):
            return LEFT  # whoever took records from that generator may have failed
        if isinstance(error, SystemExit):
            # `sys.exit` in an `except`: the program ends because of what it caught.
            error = error.__context__
        is_older = error is begun_amid
        return reason_of(error) if isinstance(error, Exception) and not is_older else None

    def leave(self, reason: str | None) -> None:
        """What the application was busy with has failed, if there is a `reason`.

        But for records that handlers of `run` still have: an error of theirs is a verdict.
        """
        core, in_hand = self._core, [turn.record for turn in self._ahead.in_hand]
        _tell_of_unfinished([one for one in in_hand if core.held.late_ms(one) is not None])
        core.give_back(in_hand)
        give_up(core, self._ahead, reason)

    # -- The IO thread -------------------------------------------------------------------------

    def turn(self, now_ms: int) -> int | None:
        """Leave the group if nobody is there any more (`Agent.turn`)."""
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
        """See PS4 (`Agent.on_client_ended`)."""
        core = self._core
        with self._agent.changed:
            is_abrupt = not core.held.is_over and bool(core.holdings)
            core.held.end()
            self._ahead.drop(core.holdings.keys())
        if is_abrupt:
            text = "group %s: this member ends as in a crash, and its last verdicts may be lost: %s"
            log.warning(text, core.member.group_id, error)

    def _desert(self) -> None:
        core, why = self._core, self.end
        assert why is not None, "it has ended"
        self._was_busy = self._was_busy or self._is_busy
        is_known = give_up(core, self._ahead, why)
        if is_known and not all(one.is_settled for one in core.holdings.values()):
            return  # what failed is being stored
        core.member.desert(why, _HINT)
        log.warning("group %s: this member leaves: %s; %s", core.member.group_id, why, _HINT)


def give_up(core: GroupCore, ahead: Ahead, reason: str | None) -> bool:
    """The application says nothing more of what it has, because of an error if there is a `reason`.

    If it is known with which record it was busy, that counts an attempt. Else the coordinator finds
    out, as when a process dies.

    Returns:
        Whether it is known.
    """
    core.give_back(ahead.drop(core.holdings.keys()))
    is_known = core.held.give_up(reason, core.member.in_force.max_attempts or MAX_ATTEMPTS)
    if not is_known:
        core.member.fail()
    return is_known


def _tell_of_unfinished(records: Sequence[Record]) -> None:
    """Their handlers go on, and would seem to have succeeded."""
    if records:
        first = records[0]
        log.warning(
            "%s-%d: close() did not wait for the handler at offset %d%s: its verdict will not "
            "count, and the record comes again; close(timeout) gives handlers half of that time",
            first.topic,
            first.partition,
            first.offset,
            f" (nor for {len(records) - 1} more)" if len(records) > 1 else "",
        )
