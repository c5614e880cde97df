"""Derive a consumer's health from the fetch state of its partitions."""

from collections.abc import Iterable

from ringlog.client.errors import DeadlineExceeded, LogDiverged, OffsetOutOfRange, RinglogError
from ringlog.client.fetch.partition_state import DIVERGED_ATTEMPTS, FetchState, FetchStatus
from ringlog.client.health import Health
from ringlog.client.network.quota import QUOTA_HINT
from ringlog.client.protocol.transactions import BLOCKED_HINT

SLOW_LINK_HINT = (
    "all responses are queued behind a large fetch; lower max_partition_fetch_bytes, "
    "and also the producers' batch_bytes, because batches are fetched whole"
)


def health_of(
    slots: Iterable[FetchState], failure: RinglogError | None, since_ms: int, late_ms: int = 0
) -> Health:
    """Return the health of the partition that is in the worst state. Times are monotonic.

    Args:
        slots: The fetch states of the assigned partitions.
        failure: The error with which the client stopped, if any.
        since_ms: When the last record was delivered.
        late_ms: An in-flight request that was sent before this time is overdue.
    """
    if failure is not None:
        return Health("stuck", since_ms, failure.cause, failure.hint)
    waiting: Health | None = None
    slots = list(slots)
    is_halted = FetchStatus.HALTED
    halted = tuple(
        state.partition for state in slots if state.status is is_halted and not state.chunks
    )
    for state in slots:
        problem = state.current_error or _overdue_error(state, late_ms)
        if problem is None or _error_may_be_stale(state):
            continue
        why = f"{state.partition}: {problem.cause}"
        begun_ms = state.last_success_ms or since_ms
        hint = problem.hint
        if _is_being_repositioned(state):
            hint = "the consumer finds its new position automatically"
        elif state.status is FetchStatus.HALTED or state.has_non_retriable_error:
            return Health("stuck", begun_ms, why, hint or "seek to retry the partition", halted)
        waiting = waiting or Health("waiting", begun_ms, why, hint)
    return waiting or _behind_transaction(slots, since_ms) or _working(slots, since_ms)


def _working(states: list[FetchState], since_ms: int) -> Health:
    for state in states:
        if state.quota_wait and state.has_backlog and not state.is_blocked:
            return Health("ok", since_ms, state.quota_wait, QUOTA_HINT)
    return Health("ok", since_ms, "", "")


def _behind_transaction(states: list[FetchState], since_ms: int) -> Health | None:
    for state in states:
        if state.blocked_by and state.waits_for_transaction:
            why = f"{state.partition} has records that wait for {state.blocked_by}"
            return Health("waiting", since_ms, why, BLOCKED_HINT)
    return None


def _is_being_repositioned(state: FetchState) -> bool:
    """Return True if a lookup or the group coordinator is about to replace an invalid position."""
    if isinstance(state.current_error, LogDiverged):
        is_retried = state.status is not FetchStatus.HALTED and state.attempts <= DIVERGED_ATTEMPTS
        return is_retried and state.epochs is not None
    is_resolving = state.status is FetchStatus.RESOLVING
    return is_resolving and isinstance(state.current_error, OffsetOutOfRange)


def _error_may_be_stale(state: FetchState) -> bool:
    is_idle = state.paused and state.status is FetchStatus.READY and not state.fetching
    return is_idle and not state.has_non_retriable_error


def _overdue_error(state: FetchState, late_ms: int) -> RinglogError | None:
    if not state.fetching or state.request_ms >= late_ms:
        return None
    if state.is_arriving:
        why = f"the connection to broker {state.request_broker} is slow: data is still arriving"
        return DeadlineExceeded(why, hint=SLOW_LINK_HINT)
    return DeadlineExceeded(
        f"no response from broker {state.request_broker}",
        hint="the request will be retried when the connection closes or the leader changes",
    )
