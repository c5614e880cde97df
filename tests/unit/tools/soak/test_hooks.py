"""Tests of the soak test's fault and heal commands."""

import json
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.tools.history.journal import Journal
from ringlog.tools.soak.hooks import FaultInjector, Hooks

TIMEOUT_S = 60


def until(condition: Callable[[], bool]) -> None:
    tick = threading.Event()
    for _ in range(TIMEOUT_S * 100):
        if condition():
            return
        tick.wait(0.01)


def run(folder: Path, hooks: Hooks, *, lines: int) -> tuple[list[str], FaultInjector, list[str]]:
    """Run the hooks twice, each time until the file `out` has grown by `lines` lines.

    Return the words in `out`, the fault injector and the journal's notes.
    """
    out = folder / "out"
    out.touch()
    with Journal(folder / "h", "t", lambda: 0) as journal:
        injector = FaultInjector(hooks, journal, print)
        for _ in range(2):
            goal = len(out.read_text().splitlines()) + lines
            with injector:
                until(lambda: len(out.read_text().splitlines()) >= goal)  # noqa: B023  called immediately
    notes = [json.loads(line)[2] for line in (folder / "h").read_text().splitlines()[1:]]
    return out.read_text().split(), injector, notes


def test_faults_rotate_and_each_is_healed(tmp_path: Path) -> None:
    out = tmp_path / "out"
    faults = (f"echo a >> {out}", f"echo b >> {out}")
    hooks = Hooks(faults, every_s=0.001, heal=f"echo healed >> {out}", heal_after_s=0.001)
    written, injector, notes = run(tmp_path, hooks, lines=3)
    assert written[1::2] == ["healed"] * injector.faults
    assert written[::2] == [*"ab" * injector.faults][: injector.faults]
    assert injector.faults >= 4
    assert notes[:2] == [f"fault: {faults[0]}", "fault ended: exit code 0"]


def test_last_fault_is_healed_when_the_run_ends(tmp_path: Path) -> None:
    out = tmp_path / "out"
    hooks = Hooks((f"echo a >> {out}",), 0.001, heal=f"echo healed >> {out}", heal_after_s=3600)
    written, injector, _ = run(tmp_path, hooks, lines=1)
    assert written == ["a", "healed"] * 2
    assert injector.failures == []


def test_failed_command_is_reported_and_injection_continues(tmp_path: Path) -> None:
    out = tmp_path / "out"
    _, injector, _ = run(tmp_path, Hooks((f"echo a >> {out}; exit 3",), 0.001), lines=2)
    assert set(injector.failures) == {f"echo a >> {out}; exit 3: exit code 3"}
    assert len(injector.failures) == injector.faults >= 4


def test_command_that_delays_shutdown_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.tools.soak.hooks.NOTIFY_AFTER_S", 0.01)
    begun, may_end = tmp_path / "begun", tmp_path / "may-end"
    slow = f"touch {begun}; until test -e {may_end}; do sleep 0.01; done"
    messages: list[str] = []

    def tell(line: str) -> None:
        messages.append(line)
        may_end.touch()

    with Journal(tmp_path / "h", "t", lambda: 0) as journal:
        with FaultInjector(Hooks((slow,), 0.001), journal, tell) as injector:
            until(begun.exists)
        assert injector.failures == []
    assert messages == [f"waiting up to 120 s for this command to finish: {slow}"]
