"""The consumer group workload: starts and stops members and resets the group's offsets.

The outcome of a record depends on its value, its attempt number and the plan, so it is the same in
every member and in every run of a seed. After the fault phase, only poison records crash members,
and every record that can be acked is acked.
"""

import dataclasses
import random
from binascii import crc32
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.group.config import GroupConfig
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record
from ringlog.tools.simulator.cluster.groups.group_member import (
    ACKING_STYLES,
    ConsumeStyle,
    GroupMember,
    Outcome,
)
from ringlog.tools.simulator.cluster.groups.group_options import GroupPlan
from ringlog.tools.simulator.cluster.introspection import is_connecting, is_reconciling
from ringlog.tools.simulator.cluster.options import HELD_GROUP_SEEDS

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

GROUP_ID = "g"
MAX_PROCESSING_MS = 10_000
RESTART_US = (10_000, 1_500_000)
RECOVERY_RESTART_US = (10_000, 300_000)


class GroupWorkload:
    """Keeps the planned number of members running, and crashes, closes and pauses them."""

    def __init__(self, world: ClusterWorld, plan: GroupPlan) -> None:
        self._world = world
        self.plan = plan
        self._rng = world.stream("fleet")
        self._started = 0
        self.members: list[GroupMember] = []
        self.is_closing = False
        dead_letters = None if plan.dead_letters else ""
        settings = GroupSettings(
            group_mode=plan.mode,
            assignor=plan.assignor,
            max_attempts=plan.max_attempts,
            retry_backoff_ms=plan.backoff_ms,
            retry_backoff_max_ms=4 * plan.backoff_ms,
            retry_order=plan.retry_order,
            ack_timeout_ms=plan.ack_timeout_ms,
            max_processing_ms=MAX_PROCESSING_MS,
            session_timeout_ms=plan.session_ms,
            dead_letter_topic=dead_letters,
        )
        self._config = ConsumerConfig(
            group=GroupConfig(GROUP_ID, settings),
            auto_offset_reset="earliest",
            fetch_max_wait_ms=500 if world.seed in HELD_GROUP_SEEDS else 100,
            fetch_max_bytes=64 << 10,
            max_partition_fetch_bytes=plan.fetch_bytes,
            buffer_memory=256 << 10,
        )
        for _ in range(plan.members):
            self._schedule_start(self._rng.randrange(*RESTART_US))
        self._reset_later()

    # -- starting and stopping members -------------------------------------------------------

    def _schedule_start(self, in_us: int) -> None:
        self._world.events.after(in_us, self._start, None)

    def _start(self, _: object) -> None:
        world = self._world
        if self.is_closing or len(self.members) >= self.plan.members:
            return
        self._started += 1
        place = f"g{self._started}"
        rng = world.stream(f"member {place}")
        topics = {
            name: (topic.topic_uuid, len(topic.partitions))
            for name, topic in world.topics.items()
            if name in {one.name for one in world.options.topics}
        }
        styles = (ConsumeStyle.COMMIT_OFFSETS,) if self.plan.commits_offsets else ACKING_STYLES
        member = GroupMember(
            world.client(place),
            dataclasses.replace(self._config, client_rack=world.rack_of(place)),
            world.group_checker,
            rng,
            topics=topics,
            style=rng.choice(styles),
            outcome_of=self._outcome_of,
            busy_us=self.plan.busy_us,
            on_exit=self._on_exit,
        )
        self.members.append(member)
        if not world.faults_ended:
            self._schedule_fault(member, rng)

    def _on_exit(self, member: GroupMember) -> None:
        self.members.remove(member)
        del self._world.processes[member.client.name]
        self._world.group_checker.counts["members gone"] += 1
        span = RECOVERY_RESTART_US if self._world.faults_ended else RESTART_US
        self._schedule_start(self._rng.randrange(*span))

    def _schedule_fault(self, member: GroupMember, rng: random.Random) -> None:
        kind = rng.choices(("crash", "close", "pause", "stay"), self.plan.ends)[0]
        if kind != "stay":
            delay_us = 1 + int(rng.expovariate(1.0) * self.plan.life_ms * 1000)
            self._world.events.after(delay_us, partial(self._inject_fault, member, rng), kind)

    def _inject_fault(self, member: GroupMember, rng: random.Random, kind: str) -> None:
        if member.has_exited or self._world.faults_ended:
            return
        self._world.group_checker.counts[f"member {kind}"] += 1
        if kind == "crash":
            member.crash()
        elif kind == "close":
            member.client.call(member.close)
        else:
            member.client.pause()
            generation = member.client.generation
            longest_us = 3 * self.plan.session_ms * 1000
            self._world.events.after(
                rng.randrange(1000, longest_us), partial(self._resume, member), generation
            )
            self._schedule_fault(member, rng)

    def _resume(self, member: GroupMember, generation: int) -> None:
        if member.client.generation == generation:
            member.client.resume()

    def close_all(self) -> None:
        """Close all members gracefully and stop replacing them."""
        self.is_closing = True
        for member in list(self.members):
            member.client.call(member.close)

    # -- offset resets -----------------------------------------------------------------------

    def reset(self) -> None:
        """Rewind the group in a random topic, or skip records if its members commit offsets."""
        topic = self._rng.choice(self._world.options.topics)
        uuid = self._world.topics[topic.name].topic_uuid
        model = self._world.group_checker.models.get(GROUP_ID)
        current = {
            number: model.partition((uuid, number)).committed if model is not None else 0
            for number in range(topic.partitions)
        }
        offsets = {
            number: self._rng.randrange(offset) for number, offset in current.items() if offset > 0
        }
        if self.plan.commits_offsets and self._rng.random() < 0.5:
            logs = {number: self._world.committed_log_at((uuid, number)) for number in current}
            offsets = {number: log.end.offset for number, log in logs.items() if log is not None}
        if offsets:
            self._world.admin.reset_group(GROUP_ID, topic.name, uuid, offsets)

    def _reset_later(self) -> None:
        if self.plan.reset_ms:
            delay_us = 1 + int(self._rng.expovariate(1.0) * self.plan.reset_ms * 1000)
            self._world.events.after(delay_us, self._reset, None)

    def _reset(self, _: object) -> None:
        if not self._world.faults_ended:
            self.reset()
            self._reset_later()

    # -- record outcomes ---------------------------------------------------------------------

    def _outcome_of(self, record: Record) -> Outcome:
        plan, faults_ended = self.plan, self._world.faults_ended
        value = record.value or dict(record.headers)["value"]  # a tombstone has it in a header
        draw = crc32(bytes(value or b"").rstrip(b"x")) % 1_000
        can_fail = plan.dead_letters or not faults_ended
        for outcome, share in (
            (Outcome.NACK, plan.poison),
            (Outcome.REJECT, plan.reject),
            (Outcome.DEATH, plan.killer),
        ):
            if draw < share:
                return outcome if can_fail or outcome is Outcome.REJECT else Outcome.ACK
            draw -= share
        if record.attempt == 1 and not faults_ended:
            if draw < plan.flaky:
                return Outcome.NACK
            if draw < plan.flaky + plan.silent:
                return Outcome.SILENCE
        return Outcome.ACK

    # -- liveness ----------------------------------------------------------------------------

    @property
    def progress(self) -> int:
        """The sum of the committed offsets, which changes while the group makes progress.

        An offset reset lowers the sum.
        """
        model = self._world.group_checker.models.get(GROUP_ID)
        if model is None:
            return 0
        topics = [self._world.topics[topic.name] for topic in self._world.options.topics]
        return sum(
            max(0, model.partition((topic.topic_uuid, number)).committed)
            for topic in topics
            for number in range(len(topic.partitions))
        )

    def pending_work(self) -> Sequence[str]:
        """Return the reasons why the group is not quiescent yet."""
        world = self._world
        model = world.group_checker.models.get(GROUP_ID)
        if model is None:
            return ["the group does not exist"]
        found = []
        wanted = 1 if self.plan.mode == "exclusive" else self.plan.members
        present = sum(member.has_joined for member in self.members)
        if self.is_closing:
            wanted = 0
            found += [f"{len(self.members)} members have not left"] if self.members else []
        if present != wanted or len(model.members) != wanted:
            found.append(
                f"{present} members have joined, the group log has {len(model.members)}, "
                f"expected {wanted}"
            )
        # A connection attempt that began during a network cut lasts until its timeout, which may be
        # longer than the session timeout.
        if any(is_connecting(member.client.network) for member in self.members):
            found.append("a member is still connecting")
        cores = [broker.core for broker in world.brokers.values() if broker.core is not None]
        if any(is_reconciling(core, GROUP_ID) for core in cores):
            found.append("the group is still rebalancing")
        for topic in world.options.topics:
            uuid = world.topics[topic.name].topic_uuid
            for number in range(topic.partitions):
                key = (uuid, number)
                committed_log, state = world.committed_log_at(key), model.partition(key)
                end = committed_log.end.offset if committed_log is not None else 0
                if state.committed != end or state.dead_lettering:
                    found.append(
                        f"{topic.name}-{number} is committed up to {state.committed} of "
                        f"{end}, with {len(state.dead_lettering)} pending dead letters"
                    )
                if not (model.is_shared or self.is_closing) and key not in model.owners:
                    found.append(f"{topic.name}-{number} has no owner")
        return found
