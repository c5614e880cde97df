"""Tests of `ringlog bench report`, and through it of the scenarios that return grids."""

import json
import os
import subprocess
import sys
from functools import partial
from itertools import count

import msgspec
import pytest

from ringlog.tools.bench.comparison import Side, compare
from ringlog.tools.bench.report import run
from ringlog.tools.bench.report.tables import tables_of
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.launch import peer_servers


@pytest.fixture
def report(tmp_path):
    """Run a tiny report, check that it leaves no data, and return its exit code."""
    (data := tmp_path / "data").mkdir()

    def call(only, *options):
        folders = ["--out", str(tmp_path / "out"), "--data-dir", str(data)]
        code = main(["bench", "report", "--tiny", "--only", only, *folders, *map(str, options)])
        assert not list(data.iterdir())
        return code

    return call


def marked(*names):
    return "".join(f"Text.\n<!-- bench:{name} -->\nold {name}\n<!-- /bench -->\n" for name in names)


def test_failing_step_stops_no_other_and_keeps_its_section(report, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(run.STEPS, "keys", run.Step("keys --runs 0", ""))
    (page := tmp_path / "page").write_text(marked("machine", "keys", "delivery"))
    assert report("keys,delivery", "--page", page) == Exit.FAILED
    assert "--only keys" in capsys.readouterr().err
    text = page.read_text()
    assert [name for name in ("machine", "keys", "delivery") if f"old {name}" in text] == ["keys"]
    for part in ("`ringlog bench delivery --records 5", "| 12 partitions | "):
        assert part in text
    few, many = json.loads((tmp_path / "out/delivery.json").read_text())["cpu"]["rows"].values()
    assert many["ratio"] == pytest.approx(many["ms"] / few["ms"])
    assert report("", "--page", page) == Exit.DONE  # from the saved results
    assert page.read_text() == text

    saved = json.loads((tmp_path / "out/delivery.json").read_text())
    assert 0 <= saved["stolen_share"] < 1
    for share, warns in ((0.01, False), (0.3, True)):
        (tmp_path / "out/delivery.json").write_text(json.dumps({**saved, "stolen_share": share}))
        assert report("", "--page", page) == Exit.DONE
        assert ("% steal time" in page.read_text()) == warns


def test_a_page_says_if_its_figures_are_without_the_c_extension(report, tmp_path):
    (page := tmp_path / "page").write_text(marked("delivery"))
    words = ["bench", "report", "--tiny", "--only", "delivery", "--out", tmp_path / "out"]
    environment = os.environ | {"RINGLOG_PURE_PYTHON": "1"}
    subprocess.run([sys.executable, "-m", "ringlog", *words], env=environment, check=True)
    assert report("", "--page", page) == Exit.DONE  # from the saved results
    assert "with uncompiled code" in page.read_text()

    saved = json.loads((tmp_path / "out/delivery.json").read_text())
    (tmp_path / "out/delivery.json").write_text(json.dumps({**saved, "codec": "compiled"}))
    assert report("", "--page", page) == Exit.DONE
    assert "with uncompiled code" not in page.read_text()


def test_a_report_without_kafka_fails(report, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty cache"))
    assert report("steady") == Exit.FAILED
    assert "steady: Kafka is missing" in capsys.readouterr().err
    assert (tmp_path / "out/steady.json").exists()  # with ringlog's own rows


def saved_comparison(**rates):
    """The saved form of a comparison whose sides had these rates in three rounds."""
    rounds = {name: iter([1, *found]) for name, found in rates.items()}
    sides = [Side(name, partial(next, rounds[name]), count().__next__) for name in rates]
    return msgspec.to_builtins(compare("", sides, runs=3, records=1, value_bytes=1))


def test_tables_show_relative_speeds_and_no_noise(report, tmp_path):
    rates = saved_comparison(
        first=[100, 100, 400],
        faster=[200, 300, 500],
        slower=[50, 50, 50],
        close=[95, 95, 380],
        erratic=[200, 200, 200],
    )
    machine = {"cores": 2, "processor": "CPU", "file_system": "ext4", "python": "3"}
    (out := tmp_path / "out").mkdir()
    (out / "celery.json").write_text(json.dumps({"command": "celery", **machine, **rates}))
    (out / "handlers.json").write_text(json.dumps({"command": "run", **machine, "handlers": rates}))
    (page := tmp_path / "page").write_text(marked("celery", "handlers"))
    assert report("", "--page", page) == Exit.DONE
    text = page.read_text("utf-8").replace("\N{MULTIPLICATION SIGN}", "x")
    rows = [line for line in text.splitlines() if line.startswith("| ")]
    assert rows == [
        "|  | Tasks/s |",
        "| first | 100 |",
        "| faster | 300 (3x) |",
        "| slower | 50 (0.5x) |",
        "| close | 95 (≈) |",
        "| erratic | 200 (2x?) |",
        "| Speed relative to `run` | Bytes |",
        "| faster | 3x |",
        "| slower | 0.5x |",
        "| close | ≈ |",
        "| erratic | 2x? |",
    ]


def test_sends_are_a_sentence_and_shapes_have_a_row_for_each_job():
    equal = saved_comparison(**dict.fromkeys(("send", "send, asyncio", "send_many"), [100] * 3))
    slower = saved_comparison(send=[100] * 3, send_many=[50] * 3)
    half = "(0.5\N{MULTIPLICATION SIGN})"
    assert tables_of("sends", {"json": equal, "bytes": slower}) == [
        (
            "`send` in `asyncio` and `send_many` are mostly as fast as `send`. "
            f"The speed differs only for `send_many` with bytes {half}."
        )
    ]
    shapes = {"Read": saved_comparison(ringlog=[100] * 3, Kafka=[50] * 3)}
    assert tables_of("shapes", {"shapes": shapes}) == [
        ("Records/s", ("", "ringlog", "Kafka"), [("Read", "100", f"50 {half}")])
    ]


@pytest.mark.peers
def test_transactions_step_fills_its_section(report, tmp_path, monkeypatch):
    peer_servers.kafka_class_path()  # the step fails without Kafka, and does not download it
    step = run.Step("transactions --records 0 --aborted 100", "")
    monkeypatch.setitem(run.STEPS, "transactions", step)
    (page := tmp_path / "page").write_text(marked("transactions"))
    assert report("transactions", "--page", page) == Exit.DONE
    assert all(part in page.read_text() for part in ("| Aborted transactions | ", "| 100 | "))


def test_recovery_step_compares_two_sizes(report, tmp_path):
    assert report("recovery") == Exit.DONE
    rows = json.loads((tmp_path / "out/recovery.json").read_text())["recovery"]["rows"]
    few, many = rows["20 batches"], rows["200 batches"]
    assert many["ratio"] == pytest.approx(many["seconds"] / few["seconds"])


def test_bad_options_are_refused_before_measuring(report, tmp_path):
    (page := tmp_path / "page").write_text("No markers.\n")
    assert report("delivery", "--page", page) == report("sideways") == Exit.USAGE
    assert not (tmp_path / "out").exists()


@pytest.mark.long
@pytest.mark.measures_memory
def test_steps_end_when_the_time_is_used_up(report, monkeypatch, capsys):
    monkeypatch.setitem(run.STEPS, "idle-member", run.Step("idle-member --partitions 1", ""))
    assert report("idle-member,keys", "--seconds", "9") == Exit.FAILED
    assert "idle-member: stopped after 4 s; keys: no time was left" in capsys.readouterr().err


@pytest.mark.peers
@pytest.mark.timeout(1_800)
def test_every_step_gives_a_table(report, tmp_path):
    peer_servers.kafka_class_path()  # most steps do not download Kafka
    (page := tmp_path / "page").write_text(marked(*run.STEPS))
    assert report(",".join(run.STEPS), "--page", page, "--seconds", "1780") == Exit.DONE
    text = page.read_text()
    assert "\nold " not in text
    for part in ("| Kafka, flushing | ", "Small requests, 200 partitions", "| 20 schemas | "):
        assert part in text
    assert "| Read a topic compacted to half | " in text
    assert "**Kafka, flushing was NOT warmed up for small requests" in text
    assert "<svg" in (tmp_path / "benchmarks.svg").read_text()
