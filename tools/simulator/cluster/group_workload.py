"""All members of a group in the simulated cluster, while it is in trouble and after.

Owns how many there are, when one comes, dies, pauses or leaves, what becomes of which record, and
when the group is to read again.
Must not know what is right (`group_judge`).

Invariants:
    SGF1 What becomes of a record follows from its bytes, its attempt and the plan: equal in every
        member, and in every run of a seed.
    SGF2 In calm nobody is lost but by a record that kills, and everything is acked that can be.
"""

import random
from binascii import crc32
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.group.config import GroupConfig
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record
from ringlog.tools.simulator.cluster.group_member import Fate, GroupMember, Habits
from ringlog.tools.simulator.cluster.group_options import GroupPlan
from ringlog.tools.simulator.cluster.introspection import is_connecting, is_reconciling

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

GROUP_ID = "g"
MAX_PROCESSING_MS = 10_000
COME_BACK_US = (10_000, 1_500_000)
CALM_COME_BACK_US = (10_000, 300_000)


class Fleet:
    """See the module. Of one run."""

    def __init__(self, world: "ClusterWorld", plan: GroupPlan) -> None:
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
            fetch_max_wait_ms=100,
            fetch_max_bytes=64 << 10,
            max_partition_fetch_bytes=plan.fetch_bytes,
            buffer_memory=256 << 10,
        )
        for _ in range(plan.members):
            self._come(self._rng.randrange(*COME_BACK_US))
        self._reset_later()

    # -- coming and going --------------------------------------------------------------------

    def _come(self, in_us: int) -> None:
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
        member = GroupMember(
            world.client(place),
            self._config,
            world.group_judge,
            rng,
            topics=topics,
            habits=rng.choice(list(Habits)),
            fate=self._fate,
            busy_us=self.plan.busy_us,
            on_gone=self._on_gone,
        )
        self.members.append(member)
        if not world.is_calm:
            self._plan_end(member, rng)

    def _on_gone(self, member: GroupMember) -> None:
        self.members.remove(member)
        del self._world.processes[member.client.place]
        self._world.group_judge.counts["members gone"] += 1
        span = CALM_COME_BACK_US if self._world.is_calm else COME_BACK_US
        self._come(self._rng.randrange(*span))

    def _plan_end(self, member: GroupMember, rng: random.Random) -> None:
        kind = rng.choices(("crash", "close", "pause", "stay"), self.plan.ends)[0]
        if kind != "stay":
            delay_us = 1 + int(rng.expovariate(1.0) * self.plan.life_ms * 1000)
            self._world.events.after(delay_us, partial(self._end, member, rng), kind)

    def _end(self, member: GroupMember, rng: random.Random, kind: str) -> None:
        if member.is_gone or self._world.is_calm:
            return
        self._world.group_judge.counts[f"member {kind}"] += 1
        if kind == "crash":
            member.crash()
        elif kind == "close":
            member.client.call(member.close)
        else:
            member.client.pause()
            life = member.client.life
            longest_us = 3 * self.plan.session_ms * 1000
            self._world.events.after(
                rng.randrange(1000, longest_us), partial(self._go_on, member), life
            )
            self._plan_end(member, rng)

    def _go_on(self, member: GroupMember, life: int) -> None:
        if member.client.life == life:
            member.client.go_on()

    def close_all(self) -> None:
        """Let all leave in order, and nobody come."""
        self.is_closing = True
        for member in list(self.members):
            member.client.call(member.close)

    # -- resets ------------------------------------------------------------------------------

    def reset(self) -> None:
        """Have a topic read again, from anywhere below where the group stands."""
        topic = self._rng.choice(self._world.options.topics)
        uuid = self._world.topics[topic.name].topic_uuid
        twin = self._world.group_judge.twins.get(GROUP_ID)
        stands = {
            number: twin.ledger((uuid, number)).committed if twin is not None else 0
            for number in range(topic.partitions)
        }
        offsets = {
            number: self._rng.randrange(offset) for number, offset in stands.items() if offset > 0
        }
        if offsets:
            self._world.admin.reset_group(GROUP_ID, topic.name, uuid, offsets)

    def _reset_later(self) -> None:
        if self.plan.reset_ms:
            delay_us = 1 + int(self._rng.expovariate(1.0) * self.plan.reset_ms * 1000)
            self._world.events.after(delay_us, self._reset, None)

    def _reset(self, _: object) -> None:
        if not self._world.is_calm:
            self.reset()
            self._reset_later()

    # -- what becomes of a record ------------------------------------------------------------

    def _fate(self, record: Record) -> Fate:
        plan, is_calm = self.plan, self._world.is_calm
        draw = crc32(bytes(record.value).rstrip(b"x")) % 1_000
        can_fail = plan.dead_letters or not is_calm
        for fate, share in (
            (Fate.NACK, plan.poison),
            (Fate.REJECT, plan.reject),
            (Fate.DEATH, plan.killer),
        ):
            if draw < share:
                return fate if can_fail or fate is Fate.REJECT else Fate.ACK
            draw -= share
        if record.attempt == 1 and not is_calm:
            if draw < plan.flaky:
                return Fate.NACK
            if draw < plan.flaky + plan.silent:
                return Fate.SILENCE
        return Fate.ACK

    # -- calm --------------------------------------------------------------------------------

    @property
    def settled(self) -> int:
        """Records below the committed offsets: it changes while the group gets on.

        A reset takes it back to the begin.
        """
        twin = self._world.group_judge.twins.get(GROUP_ID)
        if twin is None:
            return 0
        topics = [self._world.topics[topic.name] for topic in self._world.options.topics]
        return sum(
            max(0, twin.ledger((topic.topic_uuid, number)).committed)
            for topic in topics
            for number in range(len(topic.partitions))
        )

    def reasons(self) -> Sequence[str]:
        """Why the group has not come to rest."""
        world = self._world
        twin = world.group_judge.twins.get(GROUP_ID)
        if twin is None:
            return ["the group does not exist"]
        found = []
        wanted = 1 if self.plan.mode == "exclusive" else self.plan.members
        present = sum(member.is_in for member in self.members)
        if self.is_closing:
            wanted = 0
            found += [f"{len(self.members)} members do not go"] if self.members else []
        if present != wanted or len(twin.members) != wanted:
            found.append(f"{present} members are in, {len(twin.members)} known, {wanted} wanted")
        # An attempt that was begun behind a cut lasts to its timeout, which may exceed a session.
        if any(is_connecting(member.client.session) for member in self.members):
            found.append("a member is still connecting")
        cores = [broker.core for broker in world.brokers.values() if broker.core is not None]
        if any(is_reconciling(core, GROUP_ID) for core in cores):
            found.append("the group is not at its target")
        for topic in world.options.topics:
            uuid = world.topics[topic.name].topic_uuid
            for number in range(topic.partitions):
                key = (uuid, number)
                golden, ledger = world.golden_at(key), twin.ledger(key)
                end = golden.end.offset if golden is not None else 0
                if ledger.committed != end or ledger.parking:
                    found.append(f"{topic.name}-{number} is read to {ledger.committed} of {end}, "
                                 f"{len(ledger.parking)} parking")  # fmt: skip
                if not (twin.is_shared or self.is_closing) and key not in twin.owners:
                    found.append(f"{topic.name}-{number} has no owner")
        return found
