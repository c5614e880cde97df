"""Derive a consumer's health from the fetch state of its partitions."""

from collections.abc import Iterable

from ringlog.client.errors import DeadlineExceeded, RinglogError
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.health import Health

SLOW_LINK_HINT = (
    "all responses are queued behind a large fetch; lower max_partition_fetch_bytes, "
    "and also the producers' batch_bytes, because batches are fetched whole"
)


def health_of(
    slots: Iterable[Slot], failure: RinglogError | None, since_ms: int, late_ms: int = 0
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
    is_halted = SlotState.HALTED
    halted = tuple(one.partition for one in slots if one.state is is_halted and not one.chunks)
    for slot in slots:
        trouble = slot.trouble or _late(slot, late_ms)
        if trouble is None or _may_be_over(slot):
            continue
        why = f"{slot.partition}: {trouble.cause}"
        begun_ms = slot.well_ms or since_ms
        is_lasting = slot.trouble is not None and not slot.trouble.retriable
        if slot.state is SlotState.HALTED or is_lasting:
            hint = trouble.hint or "seek to retry the partition"
            return Health("stuck", begun_ms, why, hint, halted)
        waiting = waiting or Health("waiting", begun_ms, why, trouble.hint)
    return waiting or Health("ok", since_ms, "", "")


def _may_be_over(slot: Slot) -> bool:
    is_left_alone = slot.paused and slot.state is SlotState.READY and not slot.fetching
    return is_left_alone and not slot.has_lasting_trouble


def _late(slot: Slot, late_ms: int) -> RinglogError | None:
    if not slot.fetching or slot.asked_ms >= late_ms:
        return None
    if slot.is_arriving:
        why = f"the connection to broker {slot.asked_of} is slow: data is still arriving"
        return DeadlineExceeded(why, hint=SLOW_LINK_HINT)
    return DeadlineExceeded(
        f"no response from broker {slot.asked_of}",
        hint="the request will be retried when the connection closes or the leader changes",
    )
