"""Tests for the options and output of `ringlog bench`."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ringlog.tools.bench import plot
from ringlog.tools.bench.comparison import Comparison, SideFigures
from ringlog.tools.bench.scenarios import idle, latency, load, start
from ringlog.tools.bench.stats import Spread
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit

RATES = Spread(1000.0, 2000.0, 3000.0)
RATIO = Spread(0.5, 0.625, 0.75)
SIZES = {"value_bytes": 100, "runs": 5}
BATCHED = {**SIZES, "records": 1_000_000, "batch_records": 1024}

MODULES = (
    *("batches", "cluster", "consume", "idle", "ingest"),
    *("latency", "load", "produce", "replay", "start"),
)

Asked = list[tuple[str, Path | None, dict[str, Any]]]


def compared(what: str, **sizes: int) -> Comparison:
    sides = [
        SideFigures("ours", RATES, Spread(1, 1, 1), 1.0),
        SideFigures("raw loop", RATES, RATIO, 0.875),
    ]
    sent = sizes.get("records", 10)
    return Comparison(what, sent, sizes["value_bytes"], sizes["runs"], 1.5, sides, {"raw": "set"})


@pytest.fixture
def measured(monkeypatch: pytest.MonkeyPatch) -> Asked:
    """Replace the benchmarks with stubs that record their arguments and return fixed figures."""
    asked: Asked = []

    def figures(name: str, values: dict[str, int]) -> object:
        match name:
            case "latency":
                return latency.LatencyFigures(
                    values["blocks"] * 100, RATES, RATES, RATES, RATES, RATIO
                )
            case "idle":
                rows = [idle.BrokerIdle(place, 1.25 * place, place << 20) for place in (1, 2, 3)]
                return idle.IdleFigures(
                    values["partitions"], values["replication_factor"], 30.0, 4.5, rows
                )
            case "start":
                return start.StartFigures(
                    partitions=values["partitions"], data_bytes=10**10, value_bytes=1000,
                    runs=values["runs"], cold=bool(values["cold"]), made_s=1.0, filled_s=99.0,
                    stopped=Spread(0.25, 0.5, 0.75), after_stop=Spread(1.0, 1.25, 2.0),
                    after_kill=Spread(3.0, 4.5, 6.0), after_stop_cpu=Spread(0.5, 0.5, 0.5),
                    after_kill_cpu=Spread(2.0, 2.0, 2.0), filled_rss_bytes=90 << 20,
                    filled_files=123, started_rss_bytes=50 << 20, first_write=Spread(7.0, 8.0, 9.0),
                )  # fmt: skip
            case "load":
                sides = ("ringlog", "raw loop")
                shares = dict.fromkeys(load.PERCENTILES, RATIO)
                return [load.LoadFigures(side, 100, 99.5, shares) for side in sides]
            case "batches":
                return {size: compared("batches", **values) for size in (1, 64)}
            case _:
                return compared(name, **values)

    def made_up(name: str) -> Callable[..., object]:
        def measure(folder: Path | None, **values: int) -> object:
            asked.append((name, folder, values))
            return figures(name, values)

        return measure

    for name in MODULES:
        monkeypatch.setattr(f"ringlog.tools.bench.scenarios.{name}.measure", made_up(name))
    return asked


def rows_of(out: str) -> list[list[str]]:
    """Parse a printed table into rows of cells."""
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in out.splitlines()]


@pytest.mark.parametrize(
    ("name", "sizes"),
    [
        ("produce", BATCHED),
        ("consume", BATCHED),
        ("replay", BATCHED),
        ("cluster", {**BATCHED, "replication_factor": 3}),
        ("ingest", {**SIZES, "batches": 5000, "batch_bytes": 65_536, "flush": False}),
    ],
)
def test_rates_are_printed_with_the_ratio(
    measured: Asked, capsys: pytest.CaptureFixture[str], name: str, sizes: dict[str, int]
) -> None:
    assert main(["bench", name]) == Exit.DONE
    assert measured == [(name, None, sizes)]
    found = capsys.readouterr()
    assert ["raw loop", "1,000", "2,000", "3,000", "0.62 (0.50 to 0.75)", "0.88"] in rows_of(
        found.out
    )
    assert "load average 1.5" in " ".join(found.out.split())
    assert "raw: set" in found.err
    for explained in (" / this: the first row's", "by CPU time: the", "raw loop: a minimal"):
        assert explained in found.err
    assert main(["bench", name, "--runs", "2", "--json"]) == Exit.DONE
    values = json.loads(capsys.readouterr().out)
    assert (values["runs"], values["sides"][1]["ratio"]) == (2, list(RATIO))


def test_json_includes_the_environment(
    measured: Asked, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    options = ["--records", "10", "--value-bytes", "0", "--batch-records", "2", "--runs", "1"]
    assert main(["bench", "produce", *options, "--data-dir", str(tmp_path), "--json"]) == Exit.DONE
    values = {"records": 10, "value_bytes": 0, "batch_records": 2, "runs": 1}
    assert measured == [("produce", tmp_path, values)]
    found = json.loads(capsys.readouterr().out)
    assert {"ringlog_version", "python", "libzmq", "kernel"} <= found.keys()


@pytest.mark.usefixtures("measured")
@pytest.mark.parametrize("name", ["latency", "load", "idle", "start"])
def test_timings_include_the_load_average(
    measured: Asked, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (7.5, 1.0, 1.0))
    assert main(["bench", name]) == Exit.DONE
    assert "load average 7.5" in " ".join(capsys.readouterr().out.split())
    assert main(["bench", name, "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out)["load_average"] == 7.5


@pytest.mark.parametrize("kind", ["tmpfs", "xfs"])
def test_warns_about_a_data_directory_on_tmpfs(
    measured: Asked,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    kind: str,
) -> None:
    device = tmp_path.stat().st_dev
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "21 1 4095:7 / /other rw shared:1 - ramfs none rw\n"
        f"22 1 {os.major(device)}:{os.minor(device)} / /a\\040b rw shared:2 - {kind} none rw\n"
    )
    monkeypatch.setattr("ringlog.storage.portable.MOUNTS", mounts)
    assert main(["bench", "replay", "--data-dir", str(tmp_path), "--json"]) == Exit.DONE
    found = capsys.readouterr()
    assert json.loads(found.out)["file_system"] == kind
    assert ("flushes do nothing" in found.err) == (kind == "tmpfs")


@pytest.mark.parametrize("name", ["batches", "load"])
def test_charts_are_printed_and_saved(
    measured: Asked,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    name: str,
) -> None:
    drawn: list[tuple[plot.Chart, Path]] = []
    monkeypatch.setattr(plot, "write_png", lambda *values: drawn.append(values))
    png = tmp_path / "x.png"
    assert main(["bench", name, "--png", str(png)]) == Exit.DONE
    found = capsys.readouterr()
    ((chart, path),) = drawn
    assert path == png
    assert chart.title in found.out
    assert all(line.name in found.out for line in chart.lines)
    assert main(["bench", name, "--json"]) == Exit.DONE
    json.loads(capsys.readouterr().out)
    assert len(drawn) == 1


def test_png_without_plot_libraries_fails_before_measuring(
    measured: Asked, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plot, "is_installed", lambda: False)
    assert main(["bench", "load", "--png", "x.png"]) == Exit.USAGE
    assert measured == []
    assert "'matplotlib>=" in capsys.readouterr().err
    assert main(["bench", "load"]) == Exit.DONE
    found = capsys.readouterr()
    assert "'matplotlib>=" in found.err
    assert ["100", "raw loop", "100", "0.62", "0.62", "0.62"] in rows_of(found.out)


def test_latency_prints_microseconds_and_the_ratio(
    measured: Asked, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", "latency", "--blocks", "2"]) == Exit.DONE
    assert measured == [("latency", None, {"blocks": 2})]
    out = capsys.readouterr().out
    assert "200 single records" in out
    assert "p50 / (round trip + fdatasync)" in out
    assert main(["bench", "latency", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out)["p50"] == list(RATES)


def test_idle_prints_a_row_for_each_broker(
    measured: Asked, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", "idle"]) == Exit.DONE
    sizes = {"partitions": 1000, "replication_factor": 3, "seconds": 30}
    assert measured == [("idle", None, sizes)]
    out = capsys.readouterr().out
    assert ["2", "2.5 %", "2 MiB"] in rows_of(out)
    assert "1,000 partitions" in out
    assert main(["bench", "idle", "--seconds", "5", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert found["brokers"][2] == {"broker_id": 3, "core_percent": 3.75, "rss_bytes": 3 << 20}
    assert "kernel" in found


def test_start_prints_seconds_after_a_stop_and_after_a_kill(
    measured: Asked, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", "start"]) == Exit.DONE
    sizes = {"partitions": 100, "megabytes": 10_000, "value_bytes": 1000, "runs": 3}
    assert measured == [("start", None, {**sizes, "cold": False, "program": None})]
    out = capsys.readouterr().out
    assert ["start after a clean stop, s", "1.00", "1.25", "2.00"] in rows_of(out)
    assert ["first write to all partitions, s", "7.00", "8.00", "9.00"] in rows_of(out)
    assert ["start after kill -9, s", "3.00", "4.50", "6.00"] in rows_of(out)
    assert "10.00 GB in 100 partitions, page cache warm" in out
    assert main(["bench", "start", "--cold", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert (found["cold"], found["after_kill"]) == (True, [3.0, 4.5, 6.0])


@pytest.mark.parametrize(
    "typed",
    ["produce --records 0", "produce --runs 0", "produce --value-bytes -1", "latency --blocks 0",
     "produce --batch-records 65537", "cluster --replication-factor 4", "cluster --records 0",
     "idle --seconds 0", "idle --partitions 0", "idle --replication-factor 0", "consume --runs 0",
     "ingest --batches 0", "ingest --batch-bytes 0", "load --seconds 0", "batches --png /",
     "batches --png /nowhere/x.png",
     "start --megabytes 0", "start --value-bytes 0", "produce --data-dir /nowhere", "sideways"],
)  # fmt: skip
def test_invalid_arguments_are_usage_errors(measured: Asked, typed: str) -> None:
    assert main(["bench", *typed.split()]) == Exit.USAGE
    assert measured == []
