"""How a group gets on, in words for its members and for whoever describes it.

Owns what is in its way, and what helps. Must not know members, requests, or who hears of it.

Invariants:
    HW1 `stuck` is said where somebody has to act. What goes on by itself is `waiting`, and says
        until when.
"""

import datetime
from collections.abc import Iterable
from typing import NamedTuple

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.errors import BrokerStopping, Busy, NotLeader, error_from
from ringlog.client.group_info import NO_END_HINT, behind_end


class Health(NamedTuple):
    """`ok`, `waiting` or `stuck`; why, and what to do."""

    state: str
    why: str
    hint: str


HEALTHY = Health("ok", "", "")


def condition_of(group_id: str, group: Group, desk: Desk, subscribed: Iterable[str]) -> Health:
    """The worst that there is; `subscribed`: topics that members want."""
    if (full := desk.log.lack_of_room()) is not None:
        return Health("stuck", full.cause, full.hint)
    waits = HEALTHY
    for key, ledger in group.ledgers.items():
        name = group.name_of(key)
        trouble = desk.parker.trouble(group_id, *key)
        if trouble is not None:
            count = ledger.parking.record_count
            letters = "1 record" if count == 1 else f"{count} records"
            why = f"{letters} of {name} cannot be parked: {trouble.cause}"
            if not isinstance(trouble, Busy | NotLeader | BrokerStopping):
                return Health("stuck", why, trouble.hint)
            waits = Health("waiting", why, "it is tried again within seconds")
        end = desk.ends.end_below(key, ledger.committed) if desk.ends_for(ledger) else None
        if end is not None:
            topic = group.topics.get(key[0], "")
            return Health("stuck", *behind_end(group_id, topic, key[1], ledger.committed, end))
        if ledger.is_full():
            pause = _pause_of(name, ledger, desk.log.now_ms(), group.settings.ack_timeout_ms)
            if pause.state == "stuck":
                return pause
            waits = pause
    return _condition_of_topics(desk, sorted(set(subscribed))) or waits


def _condition_of_topics(desk: Desk, names: list[str]) -> Health | None:
    topics = desk.topics()
    for name in names:
        if name not in topics:
            why = f"topic {name!r}, which members subscribe to, does not exist"
            return Health("stuck", why, f"ringlog topic create {name}: they read it then")
    waits = None
    for name in names:
        for number in range(topics[name].partitions):
            error = desk.ends.lasting_trouble((topics[name].topic_uuid, number))
            if error is None:
                continue
            why = f"{name}-{number} cannot be read: {error.cause}"
            # Without a code nobody has answered.
            if error.code and not error_from(error).retriable:
                return Health("stuck", why, error.hint)
            waits = waits or Health("waiting", why, error.hint or NO_END_HINT)
    return waits


def _pause_of(name: str, ledger: Ledger, now_ms: int, ack_timeout_ms: int) -> Health:
    """Why a partition with too many unsettled ranges stands where it does."""
    oldest = ledger.committed
    why = (
        f"{name} has {ledger.unsettled_ranges} unsettled ranges behind offset {oldest}, and pauses"
    )
    for _, _, retry in ledger.retries.within(oldest, oldest + 1):
        # Once it is due a member has it, or will in a moment.
        if now_ms < retry.not_before_ms + ack_timeout_ms:
            why += f": that record failed, and comes again at {_time(retry.not_before_ms)}"
            return Health("waiting", why, "it goes on by itself once that record is processed")
        # Its member may have thousands that were due as early.
        why += f": that record failed, and is due since {_time(retry.not_before_ms)}"
        return Health("waiting", why, "if that offset stays, see that a member polls the partition")
    if any(ledger.parking.within(oldest, oldest + 1)):
        why += ": that record is on its way to the dead letters"
        return Health("waiting", why, "it goes on by itself once that is there")
    return Health("stuck", why, f"acknowledge, nack or reject the record at offset {oldest}")


def _time(time_ms: int) -> str:
    at = datetime.datetime.fromtimestamp(time_ms / 1000, datetime.UTC)
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"
