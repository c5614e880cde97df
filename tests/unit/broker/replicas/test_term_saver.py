"""Saves of `raft-state` that are flushed together are as durable as those made alone."""

import random

import pytest

from ringlog.broker.replicas.term_saver import MIN_TOGETHER, Save, TermSaver
from ringlog.storage.errors import FileMissing, LogDirFailed
from ringlog.storage.state.raft_state import RaftState, load_raft_state, save_raft_state
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDirectory
from tests.unit.broker.core_bench import Bench

COUNT = MIN_TOGETHER + 1
OLD = RaftState(term=1, voted_for="me")
NEW = RaftState(term=2, voted_for="me")


class Saves:
    """Asks for `COUNT` saves. The first runs alone, and the others wait for the next round."""

    def __init__(self):
        self.bench = Bench()
        self.root = self.bench.disk.directory()
        self.results = {}
        for number in range(COUNT):
            directory = self.root.subdirectory(f"t-{number}")
            directory.create()
            save_raft_state(directory, OLD, seed=number)

    def run(self):
        saver = TermSaver(self.bench, self.root)
        for number in range(COUNT):
            directory = self.root.subdirectory(f"t-{number}")
            saver.add(Save(directory, NEW, number, lambda e, n=number: self.results.update({n: e})))
        self.bench.settle()

    def after_power_cut(self, mode=CrashMode.LOSE_ALL):
        root = self.bench.disk.crash(random.Random(0), mode).directory()
        return [load_raft_state(root.subdirectory(f"t-{n}"), seed=n) for n in range(COUNT)]


def replace_flushes(monkeypatch, flush):
    """Call `flush(number, real_flush)` for each flush of the whole disk, and list their numbers."""
    calls, real = [], SimulatedDirectory.sync_all

    def sync_all(directory):
        calls.append(len(calls) + 1)
        return flush(len(calls), lambda: real(directory))

    monkeypatch.setattr(SimulatedDirectory, "sync_all", sync_all)
    return calls


def test_a_round_takes_two_flushes_and_survives_a_power_cut(monkeypatch):
    saves = Saves()
    calls = replace_flushes(monkeypatch, lambda _number, flush: flush())
    saves.run()
    assert calls == [1, 2]
    assert saves.results == dict.fromkeys(range(COUNT))
    assert saves.after_power_cut() == [NEW] * COUNT


@pytest.mark.parametrize("mode", CrashMode)
@pytest.mark.parametrize("cut_at", [1, 2])
def test_a_power_cut_during_a_round_leaves_whole_files(monkeypatch, cut_at, mode):
    def flush_or_die(number, flush):
        if number == cut_at:
            raise LogDirFailed("the power is off")
        return flush()

    saves = Saves()
    replace_flushes(monkeypatch, flush_or_die)
    saves.run()
    assert [number for number, error in saves.results.items() if error is None] == [0]
    assert set(saves.after_power_cut(mode)) <= {OLD, NEW}


@pytest.mark.parametrize("failing", [1, 2])
def test_each_file_is_flushed_alone_if_a_shared_flush_fails(monkeypatch, failing):
    saves = Saves()
    replace_flushes(monkeypatch, lambda number, flush: number != failing and flush())
    saves.run()
    assert saves.results == dict.fromkeys(range(COUNT))
    assert saves.after_power_cut() == [NEW] * COUNT


def test_one_missing_directory_fails_only_its_own_save():
    saves = Saves()
    saves.root.remove_tree("t-5")
    saves.run()
    assert isinstance(saves.results.pop(5), FileMissing)
    assert list(saves.results.values()) == [None] * (COUNT - 1)
