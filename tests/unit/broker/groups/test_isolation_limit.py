"""The search for a poison record holds up a shared group only briefly, and still finds it."""

from collections import Counter

import pytest

from ringlog.client.protocol import groups as g
from tests.unit.broker.groups.group_broker import ScriptedMember, described, fill, group_broker

HOUR = 3_600


class Pool:
    """A worker with eight handlers that is restarted after each crash. Times are in seconds."""

    def __init__(self, durations, poison=(), max_attempts=4):
        self.bench, _, self.topic_uuid = group_broker(1)
        self.durations = []
        self.poison = poison
        self.max_attempts = max_attempts
        self.calls = Counter()
        self.finished = set()
        self.starts = 0
        self.send(durations)
        self.start()
        self.member.begin()
        self.bench.advance(60)

    def send(self, durations):
        self.durations += durations
        fill(self.bench, len(durations))

    def start(self):
        self.starts += 1
        self.running = {}
        self.member = ScriptedMember(self.bench, f"m{self.starts}")
        self.member.join(group_mode="shared", max_attempts=self.max_attempts)

    def crash(self):
        self.member.acquire(1, wait_ms=30_000)  # a request outlives its process
        self.bench.settle()
        for _ in range(22):
            self.bench.advance(500)
        self.start()

    def run(self, seconds):
        for _ in range(seconds):
            self.member.heartbeat()
            reply = self.member.acquire(8 - len(self.running))
            self.bench.settle()
            for row in reply.result(g.AcquireResponse).ranges:
                for offset in range(row.start, row.end):
                    self.calls[offset] += 1
                    self.running[offset] = self.durations[offset]
            self.bench.advance(1_000)
            due = {offset for offset, left in self.running.items() if left == 1}
            self.running = {offset: left - 1 for offset, left in self.running.items() if left > 1}
            if due.intersection(self.poison):
                self.crash()
                continue
            for offset in due:
                assert self.member.settle(self.topic_uuid, [offset, offset + 1]).error is None
            self.finished |= due

    def kill_twice(self):
        for _ in range(2):
            self.run(1)
            self.crash()

    @property
    def dead_letters(self):
        (row,) = described(self.bench).partitions
        return row.parked + row.parking


def test_long_suspect_holds_up_its_member_for_five_seconds_and_is_described():
    pool = Pool([HOUR])
    pool.kill_twice()
    pool.send([1] * 7)
    pool.run(4)
    found = described(pool.bench)
    assert (found.health, found.partitions[0].suspects, pool.finished) == ("waiting", 1, set())
    assert "m3 gets no other records while it has offset 0" in found.why
    pool.run(2)
    found = described(pool.bench)
    assert (found.health, found.partitions[0].suspects, len(pool.finished)) == ("ok", 1, 7)


def test_waiting_request_ends_at_the_limit():
    pool = Pool([HOUR])
    pool.kill_twice()
    pool.run(1)
    waiting = pool.member.acquire(wait_ms=30_000)
    pool.bench.advance(3_500)
    assert not waiting.done
    pool.bench.advance(600)
    assert waiting.done


@pytest.mark.parametrize("duration", [4, HOUR])
def test_series_of_slow_suspects_lets_other_records_pass(duration):
    pool = Pool([duration] * 7)
    pool.kill_twice()
    pool.send([1])
    pool.run(10)
    assert 7 in pool.finished
    pool.run(30)
    assert [pool.calls[offset] for offset in range(7)] == [3] * 7


@pytest.mark.usefixtures("crashed_before")
def test_member_with_a_long_ordinary_record_takes_suspects_and_others():
    pool = Pool([1])
    pool.member.acquire(1)
    pool.start()  # the first member falls silent
    pool.send([HOUR])
    pool.run(12)
    pool.send([1])
    pool.run(8)
    assert pool.finished == {0, 2}


@pytest.mark.parametrize("crashes_after", [1, 8])
def test_only_the_poison_record_is_dead_lettered_among_slow_ones(crashes_after):
    pool = Pool([10, crashes_after, 10, 10], poison=[1])
    pool.run(160)
    assert (pool.finished, pool.dead_letters) == ({0, 2, 3}, 1)


def test_poison_record_beside_a_long_one_waits_for_its_final_check():
    pool = Pool([40, 1], poison=[1])
    pool.run(40)
    pool.send([1])
    pool.run(2)
    assert (pool.finished, pool.dead_letters) == ({2}, 0)
    assert "waits for a member that has no other records" in described(pool.bench).why
    pool.run(40)
    assert (pool.finished, pool.dead_letters) == ({0, 2}, 1)


@pytest.mark.parametrize("max_attempts", [2, 3, 4])
def test_lone_poison_record_gets_max_attempts_calls(max_attempts):
    pool = Pool([1], poison=[0], max_attempts=max_attempts)
    pool.run(6)
    assert (pool.calls[0], pool.dead_letters) == (max_attempts, 1)
