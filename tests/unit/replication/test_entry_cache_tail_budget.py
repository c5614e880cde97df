"""One budget for the tails of all partitions."""

import gc

from ringlog.replication.entry_cache import Tail, TailBudget
from ringlog.storage.types import Offset
from tests.unit.replication.raft_bench import SETTINGS, Bench

LIMIT = 800


def fill(tail: Tail, count: int, written: int, size: int = 100) -> None:
    """Add `count` batches of one record; `written` of all in the tail are written."""
    begin = tail._ends[-1] if tail._ends else 0
    for offset in range(begin, begin + count):
        tail.add(Offset(offset), Offset(offset + 1), bytes(size))
        tail.forget(Offset(0), written=Offset(min(written, offset + 1)), cap_bytes=1 << 30)


def test_the_largest_gives_up_what_is_written_once_the_budget_is_passed() -> None:
    budget = TailBudget(LIMIT)
    small, large = Tail(budget), Tail(budget)
    fill(small, 3, written=3)
    fill(large, 5, written=5)
    assert (small.size_bytes, large.size_bytes, budget.used_bytes) == (300, 500, LIMIT)
    fill(large, 1, written=6)
    assert (small.size_bytes, large.size_bytes, budget.used_bytes) == (300, 400, 700)
    assert large._begins[0] == 2, "the oldest went"


def test_what_is_not_written_is_never_given_up() -> None:
    budget = TailBudget(LIMIT)
    small, large = Tail(budget), Tail(budget)
    fill(small, 2, written=2)
    fill(large, 6, written=1)
    fill(large, 3, written=1)
    assert small.size_bytes == 0, "the next largest gives up as well"
    assert large.size_bytes == 800
    fill(large, 12, written=1)
    assert large.size_bytes == budget.used_bytes == 2_000


def test_a_cut_and_what_is_forgotten_give_back_what_they_took() -> None:
    budget = TailBudget(LIMIT)
    tail = Tail(budget)
    fill(tail, 6, written=6)
    tail.cut(Offset(4))
    assert budget.used_bytes == 400
    tail.forget(Offset(3), written=Offset(4), cap_bytes=LIMIT)
    assert budget.used_bytes == 100


def test_what_was_written_before_a_cut_says_nothing_of_what_took_its_place() -> None:
    tail = Tail(TailBudget(LIMIT))
    fill(tail, 6, written=6)
    tail.cut(Offset(4))
    tail.add(Offset(4), Offset(5), bytes(100))
    tail.give_up(1_000)
    assert tail.size_bytes == 100


def test_a_tail_that_is_gone_is_not_counted_for_good() -> None:
    budget = TailBudget(LIMIT)
    gone, tail = Tail(budget), Tail(budget)
    fill(gone, 8, written=8)
    del gone
    gc.collect()
    fill(tail, 3, written=3)
    assert tail.size_bytes == budget.used_bytes == 300


def test_while_nothing_can_go_it_is_not_asked_for_at_every_batch() -> None:
    budget = TailBudget(LIMIT)
    asked = []

    class Stubborn:
        size_bytes = 0

        def give_up(self, size_bytes: int) -> None:
            asked.append(size_bytes)

    holder = Stubborn()
    budget.join(holder)
    for _ in range(40):
        holder.size_bytes += 50
        budget.grew(50)
    assert len(asked) < 15
    holder.size_bytes = 0
    budget.shrank(2_000)
    asked.clear()
    for _ in range(17):
        holder.size_bytes += 50
        budget.grew(50)
    assert len(asked) == 1, "and again once there was room in between"


def test_a_slow_follower_is_read_for_once_the_budget_has_taken_its_batches() -> None:
    bench = Bench("abc", tail_bytes=1_000)
    bench.elect("a")
    bench.pass_time(SETTINGS.heartbeat_ms)
    bench.cut_off = {"c"}
    for _ in range(50):
        bench["a"].append(5)
        bench.settle()
    assert bench["a"].raft.view._tail.size_bytes <= 1_000
    bench.cut_off = set()
    bench["a"].peer("c", is_up=True)
    bench.settle()
    assert bench.reads
    assert bench["c"].log.end == bench["a"].log.end
