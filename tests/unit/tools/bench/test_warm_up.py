"""Tests of the rule that ends a JVM's warm-up."""

from itertools import count
from types import SimpleNamespace

import pytest

from ringlog.tools.bench.peers import warm_up


@pytest.fixture
def warm(monkeypatch):
    """Warm up a server whose requests take a second each, and have the given CPU costs."""
    spent = []
    monkeypatch.setattr(warm_up, "time", SimpleNamespace(monotonic=lambda: len(spent)))
    monkeypatch.setattr(warm_up, "tree_cpu_s", lambda _: sum(spent))

    def run(costs, least_s=4):
        return warm_up.warm("Kafka", [1], "work", lambda: spent.append(next(costs)) or 1, least_s)

    return run


def test_a_short_plateau_does_not_end_it(warm):
    found = warm(iter([400, 300, 310, 300, 100, 99, 120, 98, 98]))
    assert (found.has_settled, found.seconds) == (True, 8)


def test_a_cost_that_keeps_falling_is_reported(warm):
    found = warm(0.97**number for number in count())
    assert "had NOT settled after 48 s" in str(found)


def test_a_skipped_warm_up_is_reported(warm):
    found = warm(iter(()), least_s=0)
    assert not found.has_settled
    assert "NOT warmed up" in str(found)
