"""Balancing partition counts between classes of members with equal subscriptions."""

import random

import pytest

from ringlog.broker.groups.state import assignors
from ringlog.broker.groups.state.assignors import ClassHoldings, balance_exactly, balance_quickly


@pytest.mark.parametrize("level", [balance_exactly, balance_quickly])
def test_unassigned_partitions_are_split_by_member_count(level: assignors.Balancer) -> None:
    shares = [ClassHoldings(3, ("x",), {}), ClassHoldings(1, ("x",), {})]
    assert level(shares, {"x": 8}) == [{"x": 6}, {"x": 2}]


@pytest.mark.parametrize("level", [balance_exactly, balance_quickly])
def test_balanced_counts_do_not_change(level: assignors.Balancer) -> None:
    shares = [
        ClassHoldings(1, ("x", "y"), {"x": 1, "y": 2}),
        ClassHoldings(1, ("x", "y"), {"x": 2, "y": 2}),
    ]
    assert level(shares, {"x": 3, "y": 4}) == [{"x": 1, "y": 2}, {"x": 2, "y": 2}]


CHAIN = [
    ClassHoldings(1, ("x",), {"x": 2}),
    ClassHoldings(1, ("x", "y"), {"y": 1}),
    ClassHoldings(1, ("y",), {}),
]
"""Classes with loads of 2, 1 and 0, which no single move can balance."""


@pytest.mark.parametrize("level", [balance_exactly, balance_quickly])
def test_chain_of_moves_reaches_a_class_with_no_common_topic(level: assignors.Balancer) -> None:
    assert level(CHAIN, {"x": 2, "y": 1}) == [{"x": 1}, {"x": 1, "y": 0}, {"y": 1}]


def test_loads_stay_uneven_when_chains_are_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignors, "MAX_CHAINS", 0)
    counts = balance_quickly(CHAIN, {"x": 2, "y": 1})
    assert [sum(row.values()) for row in counts] == [2, 1, 0]


def test_exact_solver_picks_the_balanced_counts_with_fewest_moves() -> None:
    shares = [
        ClassHoldings(1, ("x", "y"), {"x": 2}),
        ClassHoldings(1, ("x", "y"), {"y": 2}),
        ClassHoldings(1, ("x",), {}),
    ]
    counts = balance_exactly(shares, {"x": 3, "y": 2})
    assert counts == [{"x": 2, "y": 0}, {"x": 0, "y": 2}, {"x": 1}]


def test_large_moves_need_no_chains() -> None:
    shares = [ClassHoldings(1, ("x",), {"x": 100}), ClassHoldings(1, ("x",), {})]
    assert balance_quickly(shares, {"x": 100}) == [{"x": 50}, {"x": 50}]


@pytest.mark.parametrize("rounds", [0, 1])
def test_single_topic_is_balanced_without_chains(
    monkeypatch: pytest.MonkeyPatch, rounds: int
) -> None:
    """Unassigned partitions need no balancing round, and held partitions need one."""
    monkeypatch.setattr(assignors, "MAX_CHAINS", 0)
    monkeypatch.setattr(assignors, "MAX_ROUNDS", rounds)
    rng = random.Random(1)
    for _ in range(100):
        sizes = [rng.randint(1, 4) for _ in range(5)]
        held = [rng.randint(0, 30 if rounds else size) for size in sizes]
        shares = [
            ClassHoldings(size, ("x",), {"x": n}) for size, n in zip(sizes, held, strict=True)
        ]
        counts = balance_quickly(shares, {"x": sum(held) + 20})
        loads = [
            (row["x"] + member) // size
            for row, size in zip(counts, sizes, strict=True)
            for member in range(size)
        ]
        assert max(loads) - min(loads) <= 1, shares
