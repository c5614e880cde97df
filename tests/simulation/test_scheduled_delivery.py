"""Scheduled delivery on three replicas, with a leader lost at each step.

A step is any event after which a replica of the topic or of its companion has appended or committed
something, or the outbox has changed. Run N loses the leader directly after step N.
"""

from collections import Counter
from itertools import count

import pytest

from ringlog.broker.scheduled import scheduler
from ringlog.broker.scheduled.index import Index
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader, Request
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import scheduled as s
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.world import logging_disabled
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.simulation.fault_free_group import TOPIC, FaultFreeWorld

COMPANION = TOPIC + s.SUFFIX
PARTITIONS = 2
DELAYS_MS = {
    b"a": 40,
    b"b": 40,
    b"cancelled": 40,
    b"c": 41,
    b"d": 70,
    b"e": 1_500,
    b"cancelled late": 2_000,
}
"""`a`, `c` and `e` have partition 0. `c` waits for `a`, and `e` comes after a change of leader."""
HOUR_MS = 3_600_000


class World(FaultFreeWorld):
    """Loses the leader of partition 0 of `victim` after step `fatal_step`."""

    def __init__(self, victim, fault, fatal_step):
        super().__init__(PARTITIONS)
        self._victim, self._fault, self._fatal_step = victim, fault, fatal_step
        self._state = self._lost = None
        self.steps = 0
        self.options.settings["leader_balance_interval_ms"] = 600_000  # a leader stays moved
        self._begin()
        self._client = self.client("p")
        self.ask(AT_CONTROLLER, s.PrepareScheduleRequest(TOPIC, True, 10_000))
        self.until(lambda: self._leader(COMPANION) and self._leader(TOPIC))
        self._state = self._observe()

    def _replicas(self, topic):
        for broker in self.brokers.values():
            found = broker.core and broker.core.partitions.topics.get(topic)
            for number, slot in found.slots.items() if found else ():
                if slot.partition is not None:
                    yield broker, number, slot.partition

    def _leader(self, topic):
        return next((b for b, n, one in self._replicas(topic) if one.is_leader and n == 0), None)

    def _observe(self):
        replicas = [row for topic in (TOPIC, COMPANION) for row in self._replicas(topic)]
        logs = [(p.log.end.offset, p.log.written.offset, p.high_watermark) for *_, p in replicas]
        services = [broker.core.schedules for broker in self.brokers.values()]
        schedulers = [one for service in services for one in service.schedulers.values() if one]
        return logs, [(one.pending, set(one._outbox.busy)) for one in schedulers]

    def on_event(self, _broker):
        if self._state is None or self._state == (state := self._observe()):
            return
        self._state, self.steps = state, self.steps + 1
        if self.steps == self._fatal_step:
            self._state, self._lost = None, self._leader(self._victim)
            self.events.after(0, self._lose, self._lost)

    def _lose(self, broker):
        if self._fault == "hang":  # it wakes up as a deposed leader, and goes on delivering
            broker.pause()
            self.peers.start_timeouts(broker.name)
            self.events.after(5_000_000, lambda _: broker.resume(), None)
        elif self._fault == "transfer":  # no connection breaks, so only a refusal tells of it
            self.admin.transfer(TopicPartition(self._victim, 0), broker.number % 3 + 1)
        else:
            broker.crash(self._fault)

    def now_ms(self):
        return self._client.clock.wall_ms()

    def ask(self, route, body, *frames):
        """Repeat a request until it succeeds, and return the response."""
        for _ in range(100):
            answers = []
            done = lambda answer, _, answers=answers: answers.append(answer)  # noqa: E731 local
            request = Request(route, body, frames, timeout_ms=10_000, on_done=done)
            self._client.call(lambda request=request: self._client.submit(request))
            while not answers:
                assert self.events.step()
            rows = getattr(answers[0].body, "results", ())
            if answers[0].error is None and not any(row.error for row in rows):
                return answers[0]
            self._client.network.refresh([TOPIC, COMPANION], self._client.clock.monotonic_ms())
            self.wait(200)
        raise AssertionError(answers)

    def wait(self, time_ms):
        end_ms = self.now_ms() + time_ms
        self.until(lambda: self.now_ms() >= end_ms)

    def change(self, producer_id, due_ms):
        """Schedule each id for its time, or cancel it if that is None."""
        headers = [
            [(s.DELIVER_AT, b"%d" % (at or 0)), (s.PARTITION, b"%d" % (name[0] % PARTITIONS == 0))]
            for name, at in due_ms.items()
        ]
        batch = encode_batch(
            [at and b"%d" % at for at in due_ms.values()],
            keys=list(due_ms),
            headers=headers,
            timestamps=self.now_ms(),
            producer_id=producer_id,
            producer_epoch=0,
            base_sequence=0,
        )
        body = m.ProduceRequest(m.ACKS_ALL, 5_000, [m.ProducePartition(COMPANION, b"", 0)])
        self.ask(AtLeader(COMPANION, 0), body, batch)

    def records(self, topic, number):
        row = m.FetchPartition(topic, b"", number, 0, 1 << 20)
        answer = self.ask(AtLeader(topic, number), m.FetchRequest(0, 0, 1 << 20, [row]))
        frame = answer.body.results[0].frame
        data = answer.frames[frame] if frame >= 0 else b""
        return [one for at, head in iter_batches(data) for one in decode_records(data, at, head)]

    def live_keys(self):
        latest = {one.key: one.value for one in self.records(COMPANION, 0)}
        return {key for key, value in latest.items() if value is not None}


def run(victim, fault, fatal_step):
    """Schedule, replace and cancel records, check what arrives, and return the number of steps."""
    world = World(victim, fault, fatal_step)
    due_ms = {name: world.now_ms() + delay_ms for name, delay_ms in DELAYS_MS.items()}
    later_ms = world.now_ms() + HOUR_MS
    world.change(1, due_ms | {b"d": later_ms, b"pending": later_ms})
    cancels = dict.fromkeys([b"cancelled", b"cancelled late"])
    world.change(2, cancels | {b"d": due_ms[b"d"]})
    too_late = {name for name in cancels if world.now_ms() >= due_ms[name]}
    world.wait(max(DELAYS_MS.values()) + (6_000 if fault == "hang" else 200))
    for _ in range(60):
        if world.live_keys() == {b"pending"}:
            break
        world.wait(500)
    assert world.live_keys() == {b"pending"}, fatal_step
    records = [one for number in range(PARTITIONS) for one in world.records(TOPIC, number)]
    delivered = Counter(one.key for one in records)
    expected = (due_ms.keys() - cancels.keys()) | (too_late & delivered.keys())
    assert delivered == Counter(expected), fatal_step
    assert all(one.timestamp >= int(one.value) == due_ms[one.key] for one in records), fatal_step
    return world.steps


@pytest.mark.parametrize(
    ("victim", "fault", "stride"),
    [
        (COMPANION, CrashMode.KILL, 7),
        (TOPIC, "transfer", 11),
        *(
            pytest.param(victim, fault, 1, marks=pytest.mark.long)
            for victim in (COMPANION, TOPIC)
            for fault in (CrashMode.KILL, CrashMode.LOSE_ALL, "hang", "transfer")
        ),
    ],
)
def test_no_record_is_early_missing_doubled_or_delivered_after_a_timely_cancel(
    victim, fault, stride, tmp_path, monkeypatch
):
    # SQLite cannot use the simulated disk.
    monkeypatch.setattr(scheduler, "Index", lambda _, name: Index(RealDirectory(tmp_path), name))
    with logging_disabled():
        last = next(step for step in count(1, stride) if run(victim, fault, step) < step)
    assert last > 30, "the steps of a delivery were not observed"
