"""What a member of a group says of itself.

Owns the judgement over membership, coordinator and holdings, beside that over what is read. Must
not know threads or requests.

Invariants:
    GH1 What somebody has to act on is told before what passes by itself.
    GH2 A late heartbeat is told: who fetches nothing has no other sign of a frozen broker.
    GH3 Trouble of the group, or with its coordinator, grows older also while records go out.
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

_OR_SLOW = f"; on a slow link {SLOW_LINK_HINT}"

_LEFT_OUT = Told(
    "ok",
    "this member has no partition: the group has more members than partitions, or another member "
    "has yet to give one back",
    "it takes over when a member leaves; to give it work now: ringlog topic add-partitions, or "
    'group_mode="shared"',
)


def side_slots(core: GroupCore) -> list[Slot]:
    """Those that read retries and leases just now; in mode `shared` no others read."""
    return [slot for one in core.holdings.values() if one.reading for slot in one.reading.slots]


def health_in_group(
    core: GroupCore, reading: Health, now_ms: int, out_of_reach: RinglogError | None = None
) -> Health:
    """Judge all of it; `reading` is what the partitions say that are read.

    `out_of_reach`: why no broker is connected. Who fetches nothing just now hears it no other way.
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
        why, hint = "the group's coordinator has not let this member in yet", ""
        if member.trouble is not None:
            why, hint = member.trouble.cause, member.trouble.hint
        elif member.is_lapsed(now_ms):
            why = "the group's coordinator has not confirmed this member for session_timeout_ms"
            hint = f"nothing is handed out until it does; see ringlog cluster status{_OR_SLOW}"
        return reading._replace(state="waiting", why=why, hint=hint)
    if reading.state != "ok":
        return reading
    if out_of_reach is not None:
        return reading._replace(state="waiting", why=out_of_reach.cause, hint=out_of_reach.hint)
    return _silence_of(member, reading, now_ms) or _health_of_held(core, reading, now_ms)


def _silence_of(member: Member, reading: Health, now_ms: int) -> Health | None:
    """GH2. Both the heartbeat that was answered last and the next may be held back."""
    confirmed_ms = member.confirmed_ms
    if confirmed_ms is None or now_ms <= confirmed_ms + 2 * member.wait_ms + PATIENCE_MS:
        return None
    why = "the group's coordinator is silent, or the link to it is slow"
    hint = f"it is asked again until it answers, or another broker leads{_OR_SLOW}"
    return reading._replace(state="waiting", since_ms=confirmed_ms, why=why, hint=hint)


def _health_of_held(core: GroupCore, reading: Health, now_ms: int) -> Health:
    """It is in the group, and nothing is in the way of reading."""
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
    """A record that has failed holds its partition up."""
    first = holding.retries[0]
    return reading._replace(
        state="waiting",
        why=f"{holding.partition}: later records wait for offset {first.start}, whose attempt "
        f"{first.attempt} is due in {(first.due_ms - now_ms) / 1000:.1f} s",
        hint=f"retry_order is {holding.retry_order!r}: it goes on once that is processed or parked",
    )


def _pause_of(holding: Holding, reading: Health, told: Told) -> Health:
    """The oldest records were left behind, get no verdict, or hold up a ledger at its limit."""
    oldest = holding.committed
    why = f"{holding.partition}: too many settled ranges wait for offset {oldest}"
    hint = "it goes on by itself once that record is processed"
    if holding.is_pinned:
        why = f"{holding.partition}: a seek or a commit has left offset {oldest} behind, unsettled"
        hint = "the group's offset stays there: commit({partition: offset}) passes it for good"
    elif not holding.is_full:
        why = f"{holding.partition}: a poll's records have got no verdict within ack_timeout_ms"
        hint = "ack, nack or reject each; the rest of them comes again after max_processing_ms"
    elif holding.handed.is_open(oldest):
        hint = "settle the oldest records: ack, nack or reject them"
    elif told.state == "waiting":
        why, hint = told.why, told.hint  # with the time until when
    return reading._replace(state="waiting", why=why, hint=hint)
