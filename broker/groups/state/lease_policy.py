"""Which records a member is given: leases of mode `shared`, and lots that are handed out alone.

Owns the choice. Must not know what a member holds in other partitions, but for being told whether
it holds anything (`is_idle`).

Below `careful_until` a record killed its consumer, and it is not known which. So a lot from there,
a few records that are out for the first time or one that comes again, is given to a member that
holds nothing else of the group, which gets nothing more until it is settled; while one is to be
had, other members get nothing of the partition either; and while no lot is out, nothing of any
other, so that one of them becomes idle (`broker.groups.lease_handler`).

Invariants:
    LE1 No record that is settled, parking, leased or not yet due is given out.
    LE2 Below `careful_until` leases are alone, and a record that comes again is a lot of its own;
        but not for ever: not one that is `Ledger.harmless`.
    LE3 With `retry_order` `block` or `key` nothing fresh is given while a record is retrying.
        (Keys are not known here; in the other modes the client keeps `key`.) One that was only
        given back holds up nothing: members that are slow give back all the time.
    LE4 Records that keep failing starve nobody: beyond `USUAL_ATTEMPTS` they go out in sweeps, and
        for each a fresh record gets its turn. Before that retries are simply first: those soon end,
        and fresh records that fail too would only lengthen their wait.
"""

from ringlog.broker.groups.state.commands import AnyLedgerCommand, CareEnded, Leased, LetGo
from ringlog.broker.groups.state.ledger import MAX_UNSETTLED, Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.protocol.groups import USUAL_ATTEMPTS


def acquire(
    ledger: Ledger,
    member_id: str,
    max_records: int,
    *,
    is_idle: bool,
    high_watermark: int,
    settings: Settings,
    now_ms: int,
    most_alone: int = 1,
    max_unsettled: int = MAX_UNSETTLED,
) -> list[Leased]:
    """Choose up to `max_records` records below `high_watermark`: due retries, then fresh ones.

    `is_idle`: the member holds nothing of the group (see `held_alone` for the other side).
    `now_ms` is the wall clock. `most_alone`: records of a lot, in the place of `max_records`.
    """
    if not ledger.has_begun or max_records < 1:
        return []
    careful = first_careful(ledger, high_watermark, now_ms)
    if careful is not None and not is_idle:
        return []

    def lot(start: int) -> list[Leased]:
        end = _lot_end(ledger, start, high_watermark, most_alone)
        return [_lease(ledger, start, end, member_id, is_alone=True)]

    def fresh(most: int, leases: int) -> list[Leased]:
        has_failed = (waiting.attempt > 1 for _, _, waiting in ledger.retries)
        if settings.retry_order != "continue" and any(has_failed):
            return []
        room = max_unsettled - ledger.unsettled_ranges - len(ledger.leases) - leases
        return _lease_fresh(ledger, member_id, most, high_watermark, room)

    left = 0  # room behind the last retry of a sweep
    if ledger.fresh_owed and (found := fresh(min(ledger.fresh_owed, max_records), 0)):
        if found[0].start < ledger.careful_until:
            found = lot(found[0].start)
    elif careful is not None:
        # A lot costs far more than its one record: a whole lease is owed for it.
        is_stubborn = ledger.attempt_of(careful) > USUAL_ATTEMPTS
        found, ledger.fresh_owed = lot(careful), max_records if is_stubborn else 0
    else:
        found, left = _lease_due(ledger, member_id, max_records, now_ms)
        ledger.fresh_owed = 0
        found += fresh(left, len(found)) if left else ()
    _count_turn(ledger, found)
    if left:
        ledger.due.end_sweep()
    return found


def to_give(ledger: Ledger, high_watermark: int, now_ms: int, most: int) -> tuple[int, int]:
    """How many retries are due, counted up to `most`, and how many records may be fresh.

    One that was only given back is as good as fresh. None of either while `high_watermark` is
    negative: not known.
    """
    if not ledger.has_begun or high_watermark < 0:
        return 0, 0
    due = back = 0
    for start, end in ledger.due.by(now_ms) if ledger.retries else ():
        if ledger.attempt_of(start) > 1:
            due += end - start
        else:
            back += end - start
        if due + back >= most:
            break
    return due, back + max(0, high_watermark - _first_fresh(ledger))


def _lease_due(ledger: Ledger, member_id: str, most: int, now_ms: int) -> tuple[list[Leased], int]:
    """Retries up to the next that is a lot; and the room behind them, if they end the sweep."""
    found: list[Leased] = []
    for start, end in ledger.due.by(now_ms):
        stop = min(end, start + most, _next_suspect(ledger, start, end))
        if start < stop:
            found.append(_lease(ledger, start, stop, member_id))
        most -= stop - start
        if stop < end or not most:
            return found, 0
    return found, most


def _next_suspect(ledger: Ledger, start: int, otherwise: int) -> int:
    """First record from `start` on that is careful, and not known to be harmless."""
    first = ledger.harmless.first_gap(start)
    return first if first < ledger.careful_until else otherwise


def _lease_fresh(
    ledger: Ledger, member_id: str, most: int, high_watermark: int, most_leases: int
) -> list[Leased]:
    found: list[Leased] = []
    start = _first_fresh(ledger)
    while most and start < high_watermark and len(found) < most_leases:
        end = min(_fresh_end(ledger, start, high_watermark), start + most)
        found.append(_lease(ledger, start, end, member_id))
        most -= end - start
        start = _first_fresh(ledger, end)
    return found


def _count_turn(ledger: Ledger, found: list[Leased]) -> None:
    """LE4."""
    for each in found:
        if each.attempt > USUAL_ATTEMPTS:
            ledger.due.sweep_past(each.start, each.end)
            ledger.fresh_owed += each.end - each.start
        elif each.start not in ledger.retries:
            ledger.fresh_owed = max(0, ledger.fresh_owed - (each.end - each.start))


def hold_alone(
    ledger: Ledger, member_id: str, offset: int, *, high_watermark: int, most: int = 1
) -> list[AnyLedgerCommand]:
    """Other modes: the owner is about to hand out the lot that begins at `offset`, nothing else.

    A lot has up to `most` records, with others in between; `held_alone` tells it.

    Ends every other lease: there is one owner. No commands: the record is settled, parking or at
    or above `high_watermark`, or it was said already.
    """
    lease = ledger.leases.get(offset)
    is_said = lease is not None and lease.is_alone and lease.member_id == member_id
    is_open = ledger.has_begun and any(True for _ in ledger.unsettled(offset, offset + 1))
    if is_said or not is_open or offset >= high_watermark:
        return []
    others = dict.fromkeys(lease.member_id for _, _, lease in ledger.leases)
    commands: list[AnyLedgerCommand] = [
        LetGo(ledger.topic_uuid, ledger.partition, other, 0) for other in others
    ]
    start, until = offset, min(ledger.careful_until, high_watermark)
    while True:
        end = _lot_end(ledger, start, high_watermark, most)
        commands.append(_lease(ledger, start, end, member_id, is_alone=True))
        # It goes on behind what has had its turn: of those that waited for their key, no two may
        # be neighbours.
        most, start = most - (end - start), _first_fresh(ledger, end)
        if others or offset in ledger.retries or not most or start >= until:
            return commands


def end_care(ledger: Ledger, member_id: str, *, is_shared: bool) -> list[AnyLedgerCommand]:
    """A member does not settle before it has more: it gets that, and its lot is one no longer."""
    commands: list[AnyLedgerCommand] = []
    if is_shared:
        commands += (_lease(ledger, *lot, member_id) for lot in held_alone(ledger, member_id))
    else:
        commands += ledger.let_go(member_id)
    if ledger.careful_until:
        commands.append(CareEnded(ledger.topic_uuid, ledger.partition))
    return commands


def untold(ledger: Ledger, member_id: str, held: RangeSet) -> list[Leased]:
    """Leases of a member that it does not know of: the answer was lost."""
    found = []
    for start, end, lease in ledger.leases:
        if lease.member_id == member_id:
            key = (ledger.topic_uuid, ledger.partition)
            found += [
                Leased(*key, first, last, member_id, lease.attempt, lease.is_alone)
                for first, last in held.gaps(start, end)
            ]
    return found


def held_alone(ledger: Ledger, member_id: str) -> list[tuple[int, int]]:
    """What is left of the lot that a member holds: it is given nothing else meanwhile."""
    return [
        (start, end)
        for start, end, lease in ledger.leases
        if lease.is_alone and lease.member_id == member_id
    ]


def first_careful(ledger: Ledger, high_watermark: int, now_ms: int) -> int | None:
    """First record to be given out alone now."""
    until = min(ledger.careful_until, high_watermark)
    if until <= ledger.committed:
        return None
    due = next((start for start, _ in ledger.due.by(now_ms)), until)
    first = min(until if due in ledger.harmless else due, _first_fresh(ledger))
    return first if first < until else None


def _lot_end(ledger: Ledger, start: int, high_watermark: int, most: int) -> int:
    """Exclusive end of a lot: one that comes again may be the killer, and is a lot of its own."""
    if start in ledger.retries:
        return start + 1
    return min(start + most, _fresh_end(ledger, start, high_watermark))


def _first_fresh(ledger: Ledger, offset: int | None = None) -> int:
    """First record from `offset` on (None: of all) that is fresh and not leased."""
    place = max(ledger.search_from, ledger.committed) if offset is None else offset
    while True:
        skipped = place
        place = ledger.settled.first_gap(place)
        place = ledger.leases.first_gap(place)
        place = ledger.retries.first_gap(place)
        place = ledger.parking.first_gap(place)
        if place == skipped:
            break
    if offset is None:
        ledger.search_from = place
    return place


def _fresh_end(ledger: Ledger, start: int, limit: int) -> int:
    """Exclusive end of the fresh records that begin at `start`."""
    for taken in (ledger.settled, ledger.leases, ledger.retries, ledger.parking):
        following = taken.next_start(start)
        if following is not None:
            limit = min(limit, following)
    return min(limit, ledger.careful_until) if start < ledger.careful_until else limit


def _lease(
    ledger: Ledger, start: int, end: int, member_id: str, *, is_alone: bool = False
) -> Leased:
    return Leased(
        ledger.topic_uuid,
        ledger.partition,
        start,
        end,
        member_id,
        ledger.attempt_of(start),
        is_alone,
    )
