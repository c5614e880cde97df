"""Compute `Consumer.health()` for a group member.

The result combines the health of fetching, the membership, the coordinator and the partitions.

- Problems that need action are reported before those that resolve themselves.
- A late heartbeat response is reported, because a member that is not fetching has no other way to
  notice a frozen broker.
- A group or coordinator problem keeps its start time even while records are being delivered.
"""

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.health import SLOW_LINK_HINT
from ringlog.client.fetch.partition_state import Slot
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.member import GroupCore
from ringlog.client.group.membership import Health as Told
from ringlog.client.group.membership import Member, MemberState
from ringlog.client.health import Health
from ringlog.client.network.requests import PATIENCE_MS

_OR_SLOW = f"; on a slow link, {SLOW_LINK_HINT}"

_LEFT_OUT = Told(
    "ok",
    "this member has no partition: the group has more members than partitions, or "
    "another member has not released one yet",
    "it takes over when another member leaves; to give it work now, use ringlog topic "
    'add-partitions, or group_mode="shared"',
)


def side_slots(core: GroupCore) -> list[Slot]:
    """Return the fetch states of retries and leases. In `shared` mode there are no others."""
    return [slot for one in core.holdings.values() if one.reading for slot in one.reading.slots]


def health_in_group(
    core: GroupCore, reading: Health, now_ms: int, out_of_reach: RinglogError | None = None
) -> Health:
    """Combine the fetch health, `reading`, with the state of the group.

    `out_of_reach` is the error if no broker is connected. A member that is not fetching would not
    notice that otherwise.
    """
    found = _worst(core, reading, now_ms, out_of_reach)
    member, line, since_ms = core.member, core.line, found.since_ms
    if member.health.state != "ok" and not member.is_deserted:
        since_ms = min(since_ms, member.unwell_ms)
    if line.trouble is not None:
        since_ms = min(since_ms, line.trouble_ms)
    return found._replace(since_ms=since_ms)


def _worst(
    core: GroupCore, reading: Health, now_ms: int, out_of_reach: RinglogError | None
) -> Health:
    member = core.member
    told = member.health
    failure = member.failure
    if reading.state == "stuck":
        return reading
    if failure is not None:
        return reading._replace(state="stuck", why=failure.cause, hint=failure.hint)
    if member.hanging is not None:
        why, hint = member.hanging.why, member.hanging.hint
        return reading._replace(state="stuck", why=why, hint=hint)
    if told.state == "stuck":
        return reading._replace(state="stuck", why=told.why, hint=told.hint)
    if member.is_lapsed(now_ms) or member.state is not MemberState.IN:
        reading = reading._replace(since_ms=member.confirmed_ms or reading.since_ms)
        why, hint = "the group coordinator has not admitted this member yet", ""
        if member.trouble is not None:
            why, hint = member.trouble.cause, member.trouble.hint
        elif member.is_lapsed(now_ms):
            why = "the group coordinator has not confirmed this member within session_timeout_ms"
            hint = f"no records are delivered until it does; run ringlog cluster status{_OR_SLOW}"
        return reading._replace(state="waiting", why=why, hint=hint)
    if reading.state != "ok":
        return reading
    if out_of_reach is not None:
        return reading._replace(state="waiting", why=out_of_reach.cause, hint=out_of_reach.hint)
    return _silence_of(member, reading, now_ms) or _health_of_held(core, reading, now_ms)


def _silence_of(member: Member, reading: Health, now_ms: int) -> Health | None:
    """Return a `waiting` status if a heartbeat response is overdue, otherwise None.

    Two heartbeat intervals are allowed, since both the last heartbeat and the next may long-poll.
    """
    confirmed_ms = member.confirmed_ms
    if confirmed_ms is None or now_ms <= confirmed_ms + 2 * member.wait_ms + PATIENCE_MS:
        return None
    why = "the group coordinator is not responding, or the connection to it is slow"
    hint = f"the consumer retries until it responds or another broker takes over{_OR_SLOW}"
    return reading._replace(state="waiting", since_ms=confirmed_ms, why=why, hint=hint)


def _health_of_held(core: GroupCore, reading: Health, now_ms: int) -> Health:
    """Return the health of a member whose membership and fetching are both working."""
    member, told = core.member, core.member.health
    for one in core.holdings.values():
        if one.is_full or one.is_pinned or _has_silent_list(one):
            return _pause_of(one, reading, told)
        if one.retries and one.retries[0].due_ms > now_ms and one.is_blocked:
            return _block_of(one, reading, now_ms)
    trouble = core.line.trouble
    if trouble is not None:
        return reading._replace(state="waiting", why=trouble.cause, hint=trouble.hint)
    told = _LEFT_OUT if told.state == "ok" and member.is_left_out else told
    return reading._replace(state=told.state, why=told.why, hint=told.hint)


def _has_silent_list(holding: Holding) -> bool:
    return any(block.listing and block.listing.is_stuck for block in holding.handed.blocks)


def _block_of(holding: Holding, reading: Health, now_ms: int) -> Health:
    """Describe a partition that is blocked by the retry of a failed record."""
    first = holding.retries[0]
    return reading._replace(
        state="waiting",
        why=f"{holding.partition}: later records wait for offset {first.start}, whose attempt "
        f"{first.attempt} is due in {(first.due_ms - now_ms) / 1000:.1f} s",
        hint=f"retry_order is {holding.retry_order!r}, so the partition resumes once that "
        "record is processed or dead-lettered",
    )


def _pause_of(holding: Holding, reading: Health, told: Told) -> Health:
    """Describe a partition whose oldest records are skipped, overdue or blocking the rest."""
    oldest = holding.committed
    why = f"{holding.partition}: too many acknowledged ranges are waiting for offset {oldest}"
    hint = "the partition resumes automatically once that record is processed"
    if holding.is_pinned:
        why = (
            f"{holding.partition}: a seek or commit skipped offset {oldest}, which is not "
            "acknowledged"
        )
        hint = (
            "the committed offset cannot advance; call commit({partition: offset}) to skip "
            "the record permanently"
        )
    elif not holding.is_full:
        why = f"{holding.partition}: polled records were not acknowledged within ack_timeout_ms"
        hint = "ack, nack or reject each record; the rest are redelivered after max_processing_ms"
    elif holding.handed.is_open(oldest):
        hint = "ack, nack or reject the oldest records"
    elif told.state == "waiting":
        why, hint = told.why, told.hint  # the coordinator's text says how long the wait is
    return reading._replace(state="waiting", why=why, hint=hint)
