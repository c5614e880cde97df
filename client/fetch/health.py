"""Derive a consumer's health from the fetch state of its partitions."""

from collections.abc import Iterable

from ringlog.client.errors import DeadlineExceeded, RinglogError
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.health import Health

SLOW_LINK_HINT = (
    "all answers wait behind a download: lower max_partition_fetch_bytes, and batch_bytes of the "
    "producers, for a batch comes whole"
)


def health_of(
    slots: Iterable[Slot], failure: RinglogError | None, since_ms: int, late_ms: int = 0
) -> Health:
    """Judge all partitions; the worst decides. Times are of the monotonic clock.

    Args:
        slots: the partitions that are read.
        failure: why the client ended, if it did.
        since_ms: when the last record was handed out.
        late_ms: who was asked before that, and has not answered, is late.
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
            hint = trouble.hint or "seek to try it again"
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
        why = f"the link to broker {slot.asked_of} is slow: data is still arriving"
        return DeadlineExceeded(why, hint=SLOW_LINK_HINT)
    return DeadlineExceeded(
        f"no answer from broker {slot.asked_of}",
        hint="it is asked again once its connection ends, or another broker leads",
    )
