"""Decide whether a partition may be fetched and delivered from.

Delivery stops in two ways. A partition that waits for another partition, a timer or the application
is *paused*: it gives up its buffer space and is not fetched until it can continue. A partition that
only waits for the coordinator to be notified has its *gate* closed, and keeps its buffer. Nothing
is read ahead among suspect records, because each isolation batch needs coordinator responses, which
would queue behind the fetched data on a slow link.
"""

import sys

from ringlog.client.group.assigned_partition import AssignedPartition


def apply_delivery_conditions(
    assigned: AssignedPartition, isolating: AssignedPartition | None, *, is_suspended: bool
) -> bool:
    """Enable or disable fetching and first deliveries for a partition.

    Args:
        assigned: The partition.
        isolating: The partition that has the active isolation batch, if any.
        is_suspended: Whether the partition is paused or crowded, or the consumer is suspended.

    Returns:
        True if delivery was disabled and is now enabled.
    """
    fetch_state = assigned.fetch_state
    if fetch_state is None:
        return False
    offset, was_shut = assigned.next_offset(fetch_state.position), fetch_state.is_gate_closed
    fetch_state.prefetch_until = 0 if offset < assigned.suspect_end else sys.maxsize
    fetch_state.paused = (
        is_suspended
        or assigned.is_revoked
        or assigned.redeliveries.is_blocked
        or not assigned.is_initialized  # a retention gap would shift the initial offset
        or (assigned.is_at_limit(offset) if isolating is None else isolating is not assigned)
    )
    fetch_state.is_gate_closed = (
        fetch_state.paused
        or assigned.is_seeking
        or fetch_state.position >= assigned.outbox.reported_end
        or assigned.outbox.has_ack_backlog
        or (
            offset < assigned.suspect_end
            if isolating is None
            else offset not in assigned.isolation_batch
        )
    )
    return was_shut and not fetch_state.is_gate_closed


def blocks_redelivery(
    assigned: AssignedPartition, isolating: AssignedPartition | None, *, is_suspended: bool
) -> bool:
    """Return True if redeliveries must not be read now. The arguments are as above."""
    if is_suspended or assigned.is_revoked or assigned.is_seeking:
        return True
    # Key lookups continue during another partition's isolation batch, because this partition cannot
    # start its own batch until the keys are known.
    only_looks = assigned.range_reader.has_only_key_lookups
    return isolating is not None and isolating is not assigned and not only_looks
