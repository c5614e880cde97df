"""Tests that a group elects and keeps one leader during partial network partitions."""

from itertools import combinations

import pytest

from tests.unit.replication.raft_bench import SETTINGS, Bench

STEP_MS = 50
TOPOLOGIES = {
    "two of five with one link each": ("abcde", "ab ac bc da eb"),
    "only one of five reaches a majority": ("abcde", "ca cb cd ce"),
    "a chain of three": ("abc", "ab bc"),
    "a chain of three that breaks at its leader": ("abc", "ac bc"),
}


def cut_all_but(bench: Bench, links: str) -> None:
    kept = {frozenset(link) for link in links.split()}
    bench.cut_links = {frozenset(pair) for pair in combinations(bench.all, 2)} - kept


@pytest.mark.parametrize("name", TOPOLOGIES)
@pytest.mark.parametrize("first", "ab")
def test_partially_connected_group_converges_on_one_leader(name: str, first: str) -> None:
    voters, links = TOPOLOGIES[name]
    bench = Bench(voters)
    bench.elect(first)
    bench.pass_time(SETTINGS.heartbeat_ms)
    cut_all_but(bench, links)
    bench.pass_time(10 * SETTINGS.election_max_ms)
    terms = {one.raft.term for one in bench.all.values() if one.role == "leader"}
    bench.pass_time(20 * SETTINGS.election_max_ms)
    leaders = [one for one in bench.all.values() if one.role == "leader"]
    assert len(leaders) == 1
    assert {leaders[0].raft.term} == terms, "leadership is flapping"
    leaders[0].append()
    bench.settle()
    assert leaders[0].raft.committed == leaders[0].log.end


def test_replica_that_cannot_win_does_not_disrupt_the_leader() -> None:
    bench = Bench("abcde")
    bench.elect("a")
    bench.pass_time(SETTINGS.heartbeat_ms)
    # `d` is connected only to `b`, which is connected to the leader.
    cut_all_but(bench, "ab ac ae bc be ce db")
    for _ in range(20 * SETTINGS.election_max_ms // STEP_MS):
        bench.pass_time(STEP_MS)
        assert bench["a"].role == "leader"
    assert bench["a"].raft.term == 1
    bench.cut_links = set()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert (bench["a"].raft.term, bench["d"].raft.leader) == (1, "a")
