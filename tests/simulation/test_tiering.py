"""The cluster simulator with a tiered topic: correct code passes, and planted bugs are found."""

import threading
from collections import Counter

import pytest

from ringlog.tools.simulator.cluster.runs import run_seed
from ringlog.tools.simulator.tiering.options import TIERING_FAULTS
from tests.fixtures.seeds import seeds
from tests.simulation.mutant_trial import applied, mutated_code
from tests.simulation.mutants import Mutant

STEPS = 8_000

MUTANTS = {
    Mutant(
        "a segment is deleted without the comparison",
        "broker/tiering/local_retention.py",
        "        offset = begin\n",
        "        offset = end\n",
        seed=6,
    ): "TS1",
    Mutant(
        "a listed pack expires",
        "archive/history_expiry.py",
        "for copy in (first, *latest) for span",
        "for copy in latest for span",
        seed=6,
    ): "TS4",
    Mutant(
        "the history drops what has left the disks",
        "broker/backup/history.py",
        "start = min(start, record.row(number).first)",
        "pass",
        seed=6,
    ): ("TS1", "TS2"),
    Mutant(
        "clients get the local start",
        "broker/replicas/partition.py",
        'if history is None or history.stage == "enabled":',
        "if True:",
        seed=6,
    ): "TS5",
    Mutant(
        "retention trusts the wall clock",
        "archive/history_retention.py",
        "min(retention.steady_ms - span.stored_ms, retention.now_ms - share.last_ms)",
        "retention.now_ms - share.last_ms",
        seed=546,
    ): "TS2",
    Mutant(
        "a search by time passes over a span",
        "archive/history_search.py",
        "share.last_ms >= time_ms",
        "share.first_ms >= time_ms",
    ): "TS6",
    Mutant(
        "a round ignores a catalogue that was not published",
        "broker/backup/history.py",
        "number = self._catalogues.newest_number(known)",
        "number = known",
        seed=4,
    ): "TS7",
    Mutant(
        "the newest catalogue wins, whoever wrote it",
        "broker/backup/history.py",
        "if copy.catalogue == number and self._is_own(copy):",
        "if copy.catalogue == number:",
        seed=17,
    ): ("TS1", "TS2"),
}


def run_or_fail(seed, steps=STEPS):
    result = run_seed(seed, steps, tiered=True)
    assert not result.failure, f"{result.failure}\n{result.details}\nreproduce: {result.command}"
    return result


def test_invariants_hold():
    """Further seeds run only if these no longer include every kind of fault and read."""
    wanted = {*TIERING_FAULTS, "step-kill hits", "depose hits", "delete-records", "retention"}
    wanted |= {"tiered later", "expired pack", "remote fetch", "remote search", "members gone"}
    wanted |= {"unknown publication", "page", "placeholder", "backup reset", "quiet response"}
    wanted |= {"remote cut"}
    for seed in (11, 17, 16, 9, *range(60)):
        wanted -= set(+Counter(run_or_fail(seed).counts))
        if not wanted:
            return
    pytest.fail(f"no seed had {wanted}")


def test_a_member_may_abandon_isolation():
    run_or_fail(184, 12_000)


@seeds()
def test_invariants_hold_in_longer_runs(seed):
    run_or_fail(seed, 30_000)


@pytest.mark.own_process
def test_same_seed_gives_the_same_run_and_leaves_no_thread():
    before = set(threading.enumerate())
    assert run_or_fail(6, 1_000) == run_or_fail(6, 1_000)
    assert set(threading.enumerate()) <= before


def test_planted_bugs_fit_the_source():
    assert all(map(mutated_code, MUTANTS))


@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(one, id=one.name, marks=() if n < 4 else pytest.mark.long)
        for n, one in enumerate(MUTANTS)
    ],
)
def test_planted_bug_is_found(mutant):
    """If the mutant's seed is outdated, other seeds are tried."""
    with applied(mutant):
        results = (run_seed(seed, STEPS, tiered=True) for seed in (mutant.seed, *range(100)))
        found = next(result for result in results if result.failure)
    assert found.failure.startswith(MUTANTS[mutant]), (found.seed, found.failure)
