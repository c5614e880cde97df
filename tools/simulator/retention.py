"""The cluster simulation with default retention, a slow and an abandoned group, and a filling disk.

The default `retention.ms` is two seconds here. Besides the rules of `cluster.world`, a run reports:

- RT1: A record that a group had not finished was deleted, although no disk was short of space.
- RT2: A disk is short of space, and expired records are still held.
- RT3: The status does not name the abandoned group.
- RT4: Expired records stay, although every remaining group has finished them.
- RT5: After a restart or a change of leader, the status does not report a group's loss.
- RT6: A shortage deleted much more than the disk lacked.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from ringlog.broker.config.topic import SETTINGS
from ringlog.broker.groups import retention_holds
from ringlog.client.protocol.health import Problem
from ringlog.client.protocol.messages import ACKS_ALL
from ringlog.storage.log import partition_log
from ringlog.storage.log.retention import MAX_PAUSE_MS
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import NO_LIMIT
from ringlog.tools.simulator.cluster.broker_process import (
    CAPACITY_BYTES,
    RESERVE_BYTES,
    BrokerProcess,
)
from ringlog.tools.simulator.cluster.faults import FaultInjector
from ringlog.tools.simulator.cluster.options import Options, Topic, draw_options
from ringlog.tools.simulator.cluster.world import BOOT_US, RECOVERY_TIMEOUT_US, ClusterWorld
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.violation import Violation

TOPIC = "t0"
SLOW = "slow"
ABANDONED = "abandoned"
RETENTION_MS = 2_000
ANSWER_TIMEOUT_MS = 700
"""The real timeout outlasts every fault, so no leader would ever lack a coordinator's answer."""
STEP_US = 700_000
FILL_STEP_BYTES = RESERVE_BYTES // 4
ESTIMATE_BYTES = 64 << 10
"""How far a broker's estimate of its free space can be below the true value."""
SMALL_SHORTAGE_BYTES = 6_000
SETTLE_US = 8_000_000

_LEFT_OUT = ("delete-records", "full-disk", "flip", "wall-clock", "compact")


def draw_retention_options(seed: int, without: Collection[str]) -> Options:
    """Return the options for a seed, with one topic that has the default retention."""
    options = draw_options(seed, [*_LEFT_OUT, *without])
    settings = {"retention_check_interval_ms": 500, "disk_check_interval_ms": 300}
    return replace(
        options,
        topics=(Topic(TOPIC, 2, min(3, options.brokers), {"segment.bytes": "700"}),),
        producers=1,
        consumers=0,
        send_ms=100,
        value_bytes=200,
        acks=ACKS_ALL,
        # A deletion needs every coordinator, so the ordinary faults are rarer.
        troubles={kind: 3 * ms for kind, ms in options.troubles.items()},
        group=None,
        is_compacted=False,
        outage="",
        settings=options.settings | settings,
    )


class RetentionWorld(ClusterWorld):
    """One run. The groups have no members, and resets move their offsets forward."""

    def __init__(
        self,
        seed: int,
        *,
        without: Collection[str] = (),
        trace: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(seed, options=draw_retention_options(seed, without), trace=trace)
        self._rng = self.stream("retention")
        self._finished = {name: dict.fromkeys(self.partitions, 0) for name in (SLOW, ABANDONED)}
        """The highest offsets that each group has been told to move to."""
        self._abandon_us = self._rng.randrange(3_000_000, 20_000_000)
        self._fill_us = self._rng.randrange(5_000_000, 30_000_000) if seed % 2 else None
        self._filling = self._rng.choice(list(self.brokers.values()))
        self._was_short = False

    def run(self, steps: int) -> None:
        """Do as `ClusterWorld.run`, with the short default."""
        with _short_default():
            super().run(steps)

    def on_event(self, broker: BrokerProcess) -> None:
        """Also check RT1."""
        super().on_event(broker)
        self._was_short |= self._filling.disk.free_bytes() < 2 * RESERVE_BYTES + ESTIMATE_BYTES
        for place in () if self._was_short or TOPIC not in self.topics else self.partitions:
            start = self._committed_start(place)
            for name, offsets in self._finished.items():
                if start > offsets[place]:
                    text = f"{place} starts at {start}, but group {name} is at {offsets[place]}"
                    raise Violation("RT1", text)

    def _committed_start(self, place: TopicPartition) -> int:
        return self.log_start_at((self.topics[TOPIC].topic_uuid, place.partition))

    def _begin(self) -> None:
        self._boot()
        for place in self.partitions:
            self.history.may_delete(place, NO_LIMIT)  # RT1 checks this
        self._repeat(self.admin.prepare_groups)
        for name in self._finished:
            self._repeat(partial(self.admin.create_group, name))
            self._repeat(partial(self._send_offsets, name))
        self._begin_load()
        assert self.end_offset_poller is not None
        self.end_offset_poller.is_stopped = True  # leaves more of the steps to retention
        self.faults = FaultInjector(self)
        self.events.after(STEP_US, self._step, None)

    def _repeat(self, send: Callable[[], None]) -> None:
        """Send an admin request until it succeeds."""
        # The response to an earlier request, such as the topic's creation, must not count.
        self._until(lambda: not self.admin.waiting, BOOT_US, lambda: "an admin request hangs")
        goal = self.admin.succeeded + 1

        def has_succeeded() -> bool:
            if not self.admin.waiting and self.admin.succeeded < goal:
                send()
            return self.admin.succeeded >= goal

        self._until(has_succeeded, BOOT_US, lambda: "an admin request keeps failing")

    def _send_offsets(self, name: str) -> None:
        offsets = {place.partition: at for place, at in self._finished[name].items()}
        self.admin.reset_group(name, TOPIC, self.topics[TOPIC].topic_uuid, offsets)

    def _advance(self, name: str, share: float) -> None:
        """Let a group finish this share of its backlog."""
        offsets = self._finished[name]
        for place, at in offsets.items():
            offsets[place] = at + int((self._committed_end(place) - at) * share)

    def _step(self, _: object) -> None:
        if self.faults_ended:
            return
        self.events.after(STEP_US, self._step, None)
        if self._fill_us is not None and self.events.now_us > self._fill_us:
            free_bytes = min(self._filling.disk.free_bytes(), 3 * RESERVE_BYTES) - FILL_STEP_BYTES
            self._leave_free(max(free_bytes, RESERVE_BYTES * 3 // 2))
        # With one reset at a time, a late one cannot move a group back.
        if not self.admin.waiting:
            is_running = self.events.now_us < self._abandon_us and self._rng.random() < 0.5
            name = ABANDONED if is_running else SLOW
            self._advance(name, 1 if is_running else 0.1)
            self._send_offsets(name)

    def _leave_free(self, free_bytes: int) -> None:
        disk = self._filling.disk
        disk.capacity_bytes += free_bytes - disk.free_bytes()

    def _close_group(self) -> None:
        """Check RT2 to RT6 in the quiescent cluster."""
        self.checker.counts["deleted under faults"] = sum(
            map(self._committed_start, self.partitions)
        )
        replicas = self.topics[TOPIC].partitions
        if self._fill_us is not None:
            self._filling = self.brokers[replicas[0].replicas[0]]
            self._check_shortages()
        elif any(at < self._committed_end(one) for one, at in self._finished[ABANDONED].items()):
            self._advance(SLOW, 1)
            self._repeat(lambda: self._send_offsets(SLOW))
            self._until(self._names_abandoned, RECOVERY_TIMEOUT_US, lambda: "no problem", "RT3")
        self._advance(SLOW, 1)
        self._repeat(lambda: self._send_offsets(SLOW))
        del self._finished[ABANDONED]
        self._repeat(lambda: self.admin.delete_group(ABANDONED))
        self._await_emptied(self.partitions, "RT4")

    def _check_shortages(self) -> None:
        place = self.partitions[0]
        with _endless_pause():
            self._restart_all()
        self._check_small_shortage()
        self._leave_free(RESERVE_BYTES * 3 // 2)
        self._await_emptied([place], "RT2")
        self._filling.disk.capacity_bytes = CAPACITY_BYTES
        self._restart_all()
        if self._finished[ABANDONED][place] < self._committed_start(place):
            for broker_id in self.topics[TOPIC].partitions[0].replicas[:2]:
                self._repeat(partial(self.admin.transfer, place, broker_id))
                self._until(self._reports_loss, RECOVERY_TIMEOUT_US, lambda: "no loss", "RT5")

    def _check_small_shortage(self) -> None:
        before_bytes = sum(self._segment_sizes())
        largest_bytes = max(self._segment_sizes())
        self._leave_free(2 * RESERVE_BYTES - SMALL_SHORTAGE_BYTES)
        self._settle()
        deleted_bytes = before_bytes - sum(self._segment_sizes())
        if deleted_bytes > SMALL_SHORTAGE_BYTES + len(self.partitions) * largest_bytes:
            raise Violation("RT6", f"{deleted_bytes} bytes went for {SMALL_SHORTAGE_BYTES}")

    def _segment_sizes(self) -> Iterator[int]:
        assert self._filling.core is not None
        for slot in self._filling.core.partitions.topics[TOPIC].slots.values():
            if slot.partition is not None:
                yield from (one.size_bytes for one in slot.partition.log.segments())

    def _restart_all(self) -> None:
        for broker in self.brokers.values():
            broker.crash(CrashMode.KILL)
            self.restart(broker)
        self._settle()

    def _settle(self) -> None:
        end_us = self.events.now_us + SETTLE_US
        self._until(lambda: self.events.now_us >= end_us, 2 * SETTLE_US, lambda: "time stands")

    def _problems(self) -> list[Problem]:
        cores = [broker.core for broker in self.brokers.values() if broker.core is not None]
        return [one for core in cores for one in core.holds.problems()]

    def _names_abandoned(self) -> bool:
        return any(repr(ABANDONED) in one.text for one in self._problems())

    def _reports_loss(self) -> bool:
        lost = [one.text for one in self._problems() if one.kind == "retention_overtook"]
        return any(str(self.partitions[0]) in text for text in lost)

    def _await_emptied(self, places: list[TopicPartition], rule: str) -> None:
        def left() -> list[str]:
            return [str(p) for p in places if self._committed_start(p) < self._committed_end(p)]

        self._until(lambda: not left(), RECOVERY_TIMEOUT_US, lambda: f"{left()} has records", rule)


def _endless_pause() -> AbstractContextManager[object]:
    """Make the logs that open now pause for an hour, as they do with the real default."""
    return patch.object(partition_log, "retention_pause", lambda *_: MAX_PAUSE_MS)


@contextmanager
def _short_default() -> Iterator[None]:
    kept, timeout_ms = SETTINGS["retention.ms"], retention_holds.TIMEOUT_MS
    retention_holds.TIMEOUT_MS = ANSWER_TIMEOUT_MS
    SETTINGS["retention.ms"] = dataclasses.replace(kept, default=str(RETENTION_MS))
    try:
        yield
    finally:
        SETTINGS["retention.ms"] = kept
        retention_holds.TIMEOUT_MS = timeout_ms
