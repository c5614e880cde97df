"""Keeps the default name of an `idempotent` handler for one group.

Two programs can have the same default name, and would then skip each other's messages. So a group
claims the name in the store, for the ids that it uses. Most ids contain their record's topic, and
each topic has its own claim. Ids from `key` or from an envelope can be equal across topics, so they
have one claim, which is also the only claim that 0.14.0 has stored. That holds only in `run`. Other
calls claim their topics, because loops over different topics may mean to share their ids.

A pub/sub subscription counts as a group.
"""

import asyncio
import hashlib
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from ringlog.client.consumer.group_operations import Group, all_groups
from ringlog.client.errors import UnusableSetUp
from ringlog.client.record import Record

Claim = Callable[[str, int], int | None]
"""`Store.claim`."""


class Owner:
    """The claims of one decorated handler."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.confirmed: set[tuple[str, str | None]] = set()
        """The groups and topics whose claims the store is known to have."""

    def check(
        self, claim: Claim, group_id: str, topics: Iterable[str | None], *, skips_in_run: bool
    ) -> None:
        """Raise if another group has a claim. A new claim is committed with the call.

        Args:
            claim: The store's method.
            group_id: The group of the call's messages.
            topics: Those of their ids, with None for an id without a topic.
            skips_in_run: Whether the call is one of `run`, and the store knows one of its ids.
        """
        wanted = [one for one in topics if (group_id, one) not in self.confirmed]
        for topic in sorted(wanted, key=str):  # calls lock their rows in the same order
            is_new = self._claim(claim, group_id, topic)
            if is_new and skips_in_run and topic is not None:
                # The ids are older than the topic's claim, so 0.14.0 has stored them.
                self._claim(claim, group_id, None)

    def _claim(self, claim: Claim, group_id: str, topic: str | None) -> bool:
        """Return True if the claim is new, and so not committed yet."""
        own = int.from_bytes(hashlib.sha256(group_id.encode()).digest()[:7])
        parts = [self._name, None] if topic is None else [self._name, None, topic]
        stored = claim(msgspec.json.encode(parts).decode(), own)  # no message has this id
        if stored == own:
            self.confirmed.add((group_id, topic))
        elif stored is not None:
            raise UnusableSetUp(
                f"another group keeps its ids in this store under the name {self._name}, so "
                f"group {group_id!r} would skip the messages that the other group has processed",
                hint=f"for a separate service, write @idempotent(store, name={group_id!r}); to "
                f"share the ids, as after renaming the group, write name={self._name!r}",
            )
        return stored is None


def group_of(message: object) -> str | None:
    """Return the group of a message outside `run`, or None if it is unknown, as in a unit test."""
    groups = all_groups()
    if isinstance(message, Record):
        holding = [one for one in groups if one.core.in_flight.block_without_lock(message)]
        return _only(map(_id_of, holding)) or _only(map(_id_of, _looped_over(holding)))
    subscriptions = [(name, unanswered) for name, _, unanswered in _subscriptions()]
    names = {name for name, _ in subscriptions} | set(map(_id_of, groups))
    if len(names) == 1:  # the message may be anything that the program has made of a record
        is_busy = any(unanswered for _, unanswered in subscriptions) or any(map(_is_busy, groups))
        return names.pop() if is_busy else None
    holders = (
        name
        for name, unanswered in subscriptions
        if any(one is message or one.value() is message for one in list(unanswered))
    )
    return _only(holders) or _only(map(_id_of, _looped_over(groups)))


def topics_of(group_id: str, messages: list[object]) -> set[str | None]:
    """Return the topics of a group's messages. If they do not tell, return all that it reads."""
    topics: set[str | None] = {one.topic for one in messages if isinstance(one, Record)}
    if not topics:
        topics.update(topic for name, topic, _ in _subscriptions() if name == group_id)
        topics.update(*(one.core.member.topics for one in all_groups() if _id_of(one) == group_id))
    return topics


def _subscriptions() -> list[tuple[str, str, Any]]:
    pubsub = sys.modules.get("ringlog.pubsub.sync")
    return [] if pubsub is None else list(pubsub.open_subscriptions())


def _only(names: Iterable[str]) -> str | None:
    distinct = set(names)
    return distinct.pop() if len(distinct) == 1 else None


def _id_of(group: Group) -> str:
    return group.core.member.group_id


def _is_busy(group: Group) -> bool:
    if group.core.backlog.handlers:  # the calls of `run` know their group, unlike a view beside it
        return False
    return any(one.blocks for one in group.core.in_flight.partitions.copy().values())


def _looped_over(groups: list[Group]) -> list[Group]:
    """Return the groups over whose records this thread or task has a running loop."""
    runners: list[object] = [threading.current_thread()]
    with suppress(RuntimeError):  # there is no event loop
        runners.append(asyncio.current_task() or runners[0])
    return [
        group
        for group in groups
        if any(not one.was_left and one.runner() in runners for one in group.loops.latest())
    ]
