"""Decide which partitions a consumer reads: subscribe, assign, pause and resume."""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import methodcaller

from msgspec import structs

from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.lookups import Lookups
from ringlog.client.consumer.positions import Positions
from ringlog.client.consumer.topic_watcher import Topics, matching
from ringlog.client.consumer.wiring import ConsumerParts
from ringlog.client.errors import (
    GroupNotEmpty,
    GroupSettingsDiffer,
    InvalidArgument,
    InvalidRequest,
    NotAuthorized,
    reworded,
)
from ringlog.client.fetch.fetcher import RESETS
from ringlog.client.fetch.io_driver import Callback
from ringlog.client.group.joining.rebalance_listener import Callbacks
from ringlog.client.network.operations import Operation, RunCallback, is_interruption, send_request
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.messages import EARLIEST, LATEST, MetadataRequest, MetadataResponse
from ringlog.client.runtime.arguments import one_partition, several_partitions, topic_names
from ringlog.client.runtime.config import check_functions
from ringlog.storage.shell import shell_command
from ringlog.storage.types import TopicPartition

Selection = Callable[["Assignment"], Operation[None]]
"""A call of `subscribe` or `assign` that can be made later, or on another `Assignment`."""


class Assignment:
    """The subscription, assigned partitions and pauses of one consumer."""

    def __init__(
        self, parts: ConsumerParts, lookups: Lookups, positions: Positions, *, awaits: bool
    ) -> None:
        """`awaits` says whether the results of application callbacks are awaited."""
        self._client, self._agent, self._fetcher = parts.client, parts.agent, parts.fetcher
        self._group, self._check_open, self._config = parts.group, parts.check_open, parts.config
        self._poller = parts.poller
        self._prefetched = parts.prefetched
        self._lookups, self._positions, self._awaits = lookups, positions, awaits
        self._on_revoke: Callback | None = None
        self.selection: Selection | None = None
        """Repeats the latest `subscribe` or `assign`."""

    def subscribe(
        self, topics: Topics, on_assign: Callback | None, on_revoke: Callback | None
    ) -> Operation[None]:
        """Implement `Consumer.subscribe`."""
        pattern = topics if isinstance(topics, re.Pattern) else None
        names = () if pattern else topic_names(topics)
        check_functions(awaited=self._awaits, on_assign=on_assign, on_revoke=on_revoke)
        self.selection = methodcaller("subscribe", pattern or names, on_assign, on_revoke)
        if pattern is not None:
            self._check_open()
            timeout_ms = self._client.config.request_timeout_ms
            request = MetadataRequest(purpose="read")
            answer = yield from send_request(ANY_BROKER, request, timeout_ms=timeout_ms)
            rows = matching(pattern, answer.expect(MetadataResponse), self._agent.unreadable)
            names = tuple(one.name for one in rows)
        found = yield from self._lookups.partitions_of(names)
        if (group := self._group) is None:
            yield from self._assign(found, names, on_assign, on_revoke, pattern)
            return
        if not (names or pattern) and group.core.member.is_gone:
            raise InvalidRequest("a join request must list the topics to subscribe to")
        uuids, known = self._lookups.topic_uuids, self._lookups.known_topics
        counts = {uuids[topic]: known[topic] for topic in names}
        # The old pattern must not change the subscription while it is being replaced.
        before, self._agent.pattern = self._agent.pattern, None
        try:
            yield from self._join(
                group, partial(group.join, names, counts, Callbacks(on_assign, on_revoke))
            )
        except BaseException:
            self._agent.pattern = pattern if group.core.member.topics == names else before
            raise
        self._agent.pattern = pattern
        if RESETS[self._config.auto_offset_reset] == LATEST:
            yield from group.await_initial_offsets(found)

    def _join(self, group: Group, join: Callable[[], Operation[None]]) -> Operation[None]:
        """Run `join`, first replacing the group's settings if that is wanted and necessary."""
        config = self._config.group
        try:
            return (yield from join())
        except GroupSettingsDiffer:
            if config is None or not config.replace_group_settings:
                raise
        try:
            yield from group.alter(config.settings)
        except (GroupNotEmpty, NotAuthorized) as error:
            changes = [
                f"{name}={'off' if value == '' else value}"
                for name, value in structs.asdict(config.settings).items()
                if value is not None
            ]
            alter = shell_command("ringlog group alter", config.group_id, config=changes)
            is_in_use = isinstance(error, GroupNotEmpty)
            first = "stop its consumers, then" if is_in_use else "as a user who may alter it,"
            hint = f"{first} run: {alter}"
            raise reworded(error, about="the group has other settings", hint=hint) from error
        return (yield from join())

    def assign(self, partitions: Iterable[TopicPartition]) -> Operation[None]:
        """Implement `Consumer.assign`."""
        wanted = several_partitions(partitions)
        if self._group is not None:
            raise InvalidArgument(
                "assign() cannot be used with a group, because the group assigns the partitions",
                hint="call subscribe() instead, or omit group_id",
            )
        self.selection = methodcaller("assign", wanted)
        yield from self._lookups.check_partitions(wanted)
        yield from self._assign(wanted, (), None, None)

    def look_up_starts(self, partitions: list[TopicPartition]) -> None:
        """Begin to find the earliest offsets, for which a later `assign` would have to wait."""
        with self._agent.changed:
            self._fetcher.assign(partitions, EARLIEST)

    def _assign(
        self,
        wanted: list[TopicPartition],
        subscribed: tuple[str, ...],
        on_assign: Callback | None,
        on_revoke: Callback | None,
        pattern: re.Pattern[str] | None = None,
    ) -> Operation[None]:
        on_revoke_before = self._on_revoke
        with self._agent.changed:
            self._check_open()
            before = set(self._fetcher.states)
            reset = RESETS[self._config.auto_offset_reset]
            self._fetcher.assign(wanted, EARLIEST if reset is None else reset)
            self._agent.follow(subscribed, pattern)
            self._poller.on_assign, self._on_revoke = on_assign, on_revoke
            gone = before - self._fetcher.states.keys()
            new = [one for one in self._fetcher.states if one not in before]
            self._prefetched.drop(gone)
            unreported = self._agent.new_partitions
            unreported[:] = [one for one in unreported if one not in gone]
        self._agent.wake()
        try:
            if gone and on_revoke_before is not None:
                yield RunCallback(partial(on_revoke_before, sorted(gone)))
            yield from self._positions.await_known(wanted, leave_errors=True)
            if new and on_assign is not None:
                yield RunCallback(partial(on_assign, new))
        except BaseException as error:
            if is_interruption(error) and on_assign is not None:
                with self._agent.changed:
                    unreported += new  # they stay assigned, so the next poll calls on_assign again
            raise

    def pause(self, partitions: Sequence[TopicPartition]) -> None:
        """Implement `Consumer.pause`."""
        with self._agent.changed:
            if self._group is not None:
                named = self._assigned_or_all(partitions)
                self._group.core.pause(named, self._prefetched, is_all=not partitions)
                self._group.wake()
                return
            fetch_states = self._positions.fetch_states(partitions)
            self._fetcher.pauses_all |= not partitions
            for fetch_state in fetch_states:
                fetch_state.paused = True
            # Rewind over the prefetched records, so that they are delivered after `resume`.
            back: dict[TopicPartition, list[int]] = {}
            for record in self._prefetched.drop({one.partition for one in fetch_states}):
                where = TopicPartition(record.topic, record.partition)
                back.setdefault(where, []).append(record.offset)
            for partition, offsets in back.items():
                self._fetcher.scheduler.refund(self._fetcher.states[partition], len(offsets))
                self._fetcher.rewind(self._fetcher.states[partition], offsets[0])

    def resume(self, partitions: Sequence[TopicPartition]) -> None:
        """Implement `Consumer.resume`."""
        with self._agent.changed:
            if self._group is not None:
                # Accept paused partitions that another member now owns, since they may return.
                paused, named = self.paused, set(map(one_partition, partitions))
                self._assigned_or_all(list(named - paused))
                self._group.core.resume(paused - named if named else set())
            else:
                for fetch_state in self._positions.fetch_states(partitions):
                    fetch_state.paused = False
                self._fetcher.pauses_all = False
                self._agent.changed.notify_all()  # nothing else wakes a poll for buffered records
        self._agent.wake()

    @property
    def paused(self) -> set[TopicPartition]:
        """The partitions that are currently paused."""
        with self._agent.changed:
            if self._group is not None:
                core = self._group.core
                return core.paused.union(core.partitions if core.pauses_all else ())
            return {one for one, fetch_state in self._fetcher.states.items() if fetch_state.paused}

    def _assigned_or_all(self, partitions: Sequence[TopicPartition]) -> list[TopicPartition]:
        """Check that the group assigned `partitions` and return them, or all if none are given."""
        assert self._group is not None, "only called for a group member"
        assigned = self._group.core.partitions
        for partition in partitions:
            if one_partition(partition) not in assigned:
                raise self._positions.not_assigned(*one_partition(partition))
        return [one_partition(one) for one in partitions] or list(assigned)
