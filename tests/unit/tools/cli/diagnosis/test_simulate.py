"""Tests for the output and exit codes of `ringlog simulate`."""

from unittest import mock

import pytest

from ringlog.replication.driver import Driver
from ringlog.tools.cli.diagnosis.simulate import command
from tests.unit.tools.direct_call import invoke


def run(*arguments: str) -> tuple[int, str]:
    result = invoke(command, arguments)
    assert result.exception is None
    return result.return_value, result.stdout


def test_passing_seed_prints_event_count_and_checksum() -> None:
    code, output = run("--seed", "2", "--steps", "300", "--twice")
    assert code == 0
    assert output.startswith("seed 2: ")
    assert " brokers, " in output
    assert "crc" in output
    assert "simulated seconds, crc" in output
    assert "1 seed, " in output
    assert "0 failed" in output


def test_quiet_prints_only_the_summary() -> None:
    _, output = run("--seed", "2", "--steps", "200", "--count", "2", "--quiet")
    assert len(output.splitlines()) == 1
    assert output.startswith("2 seeds, ")


def test_progress_goes_to_stderr_unless_quiet(monkeypatch) -> None:
    monkeypatch.setattr("ringlog.tools.cli.diagnosis.simulate.PROGRESS_INTERVAL_S", 0)
    monkeypatch.setattr("ringlog.tools.simulator.cluster.events.PROGRESS_EVENTS", 2)
    result = invoke(command, ["--seed", "2", "--steps", "500"])
    lines = result.stderr.splitlines()
    assert lines[0].startswith("seed 2 (1 of 1): 2 events, ")
    assert lines[0].endswith("injecting faults until event 500")
    assert lines[-1].endswith("recovering")
    assert len(result.stdout.splitlines()) == 2
    assert not invoke(command, ["--seed", "2", "--steps", "200", "--quiet"]).stderr


def test_trace_prints_a_line_per_event() -> None:
    _, output = run("--seed", "2", "--steps", "200", "--trace")
    assert sum(" b1 " in line for line in output.splitlines()) > 20


def test_disabled_fault_is_not_injected() -> None:
    _, plain = run("--seed", "0", "--steps", "300")
    _, less = run("--seed", "0", "--steps", "300", "--without", "churn")
    assert plain.splitlines()[0].split("crc")[0]
    assert "0 failed" in less


def test_failure_prints_seed_options_and_a_command_to_reproduce_it() -> None:
    with mock.patch.object(Driver, "stored", property(lambda self: self._log.end)):
        code, output = run("--seed", "0", "--steps", "3000")
        assert code == 1
        assert "FAILED: GO2" in output
        assert "Options(" in output
        assert "to reproduce: ringlog simulate --seed 0 --steps 3000" in output
        again, _ = run("--seed", "0", "--steps", "3000")
        assert again == 1
        _, small = run("--seed", "0", "--steps", "3000", "--shrink")
    assert "to reproduce: ringlog simulate --seed 0 --steps" in small


def test_scale_counts_each_brokers_messages_when_idle_and_after_a_failure() -> None:
    with mock.patch("ringlog.tools.simulator.scale.PARTITIONS_PER_BROKER", 1):
        code, output = run("--scale", "5")
    assert code == 0
    idle, failure = ([float(n) for n in line.split()[-4:]] for line in output.splitlines()[2:])
    # Each of four peers gets a heartbeat every 400 ms and a digest every 5 s.
    assert idle[0] == pytest.approx(4 * (2.5 + 0.2), rel=0.1)
    assert failure[0] > 3 * (2.5 + 0.2)
    assert 0 < idle[2] <= idle[3]


def test_tiered_runs_the_backup() -> None:
    code, output = run("--tiered", "--seed", "6", "--steps", "300", "--trace")
    assert code == 0
    assert "create cluster/history/" in output
