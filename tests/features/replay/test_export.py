"""`ringlog export`: its formats, and that a file is either complete or absent."""

import csv
import errno
import json

import pytest
from pyarrow import parquet

from ringlog.services.files.export import writers

NAMES = ["out.parquet", "out.csv", "out.jsonl"]


def csv_rows(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.reader(file))


def test_each_format_has_the_fields_as_columns(site):
    rows = [{"n": 2**60 + 1, "text": None}, {"n": -2, "text": "", "late": {"é": [1.0]}}]
    site.send(rows)
    assert parquet.read_table(site.export("a.parquet")).to_pylist() == [
        rows[0] | {"late": None},
        rows[1],
    ]
    assert list(map(json.loads, site.export("a.jsonl").read_bytes().splitlines())) == rows
    assert site.export("a.CSV").read_bytes().decode().splitlines() == [
        '"n","text","late"',
        f"{2**60 + 1},,",
        '-2,"","{""é"":[1.0]}"',
    ]
    assert "exported 2 records" in site.err


def test_metadata_and_raw_values_keep_their_bytes(site):
    site.send([{"_key": 1}], [1_700_000_000_001], key=b"\xff")
    metadata = ["0", "0", "2023-11-14T22:13:20.001Z", "", "/w==", "[]"]
    assert csv_rows(site.export("a.csv", "--metadata")) == [
        ["_partition", "_offset", "_timestamp", "__key", "_key_base64", "_headers", "_key"],
        [*metadata, "1"],
    ]
    assert csv_rows(site.export("b.csv", "--raw"))[1] == [*metadata, '{"_key": 1}', ""]


def test_csv_text_cannot_run_as_a_formula_unless_asked(site):
    formulas = ["=1+1", "+A1", "-1+A1", "@SUM(A1)", "\t=1", "\r=1", "  =1"]
    harmless = ["-12.50", 'a",=1\n=2']
    site.send({"=name": text} for text in formulas + harmless)
    guarded = [f"'{text}" for text in ("=name", *formulas)]
    assert csv_rows(site.export("a.csv")) == [[text] for text in guarded + harmless]
    assert "put ' before 8 of the cells" in site.err
    unchanged = csv_rows(site.export("b.csv", "--keep-formulas"))
    assert unchanged == [[text] for text in ("=name", *formulas, *harmless)]


@pytest.mark.parametrize("name", NAMES)
def test_a_bad_value_leaves_the_old_file_unless_it_is_skipped(site, name):
    site.send([{"n": 1}, b"{", {"n": 2}])
    (path := site.folder / name).write_text("old")
    path.chmod(0o600)
    site.export(name, code=3)
    assert "--overwrite" in site.err
    site.export(name, "--overwrite", code=1)
    assert "t-0 at offset 1" in site.err
    assert [one.read_text() for one in site.folder.iterdir()] == ["old"]
    site.export(name, "--overwrite", "--skip-bad")
    assert site.err.count("offset 1") == 1
    assert "exported 2 records" in site.err
    assert "skipped 1 " in site.err
    assert path.read_bytes() != b"old"
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("error", "code"), [(KeyboardInterrupt(), 130), (OSError(errno.ENOSPC, "No space"), 1)]
)
def test_an_interrupted_export_leaves_no_file(site, monkeypatch, error, code):
    def fail(_row):
        assert not (site.folder / "a.jsonl").exists()
        raise error

    site.send([{}])
    monkeypatch.setattr(writers, "to_json", fail)
    site.export("a.jsonl", code=code)
    assert list(site.folder.iterdir()) == []


def test_a_file_that_appears_meanwhile_is_not_replaced(site, monkeypatch):
    site.send([{}])
    path = site.folder / "a.jsonl"
    monkeypatch.setattr(writers, "to_json", lambda _: path.write_text("other") and b"{}")
    assert site.export("a.jsonl", code=3).read_text() == "other"


def test_parquet_is_written_in_row_groups_with_progress(site, monkeypatch):
    monkeypatch.setattr(writers, "ROW_GROUP_BYTES", 1)
    monkeypatch.setattr("ringlog.tools.cli.records.export.PROGRESS_LINE_S", 0)
    site.send({"n": n} for n in range(5_000))
    path = site.export("a.parquet")
    assert parquet.read_metadata(path).num_row_groups >= 3
    assert parquet.read_table(path)["n"].to_pylist() == list(range(5_000))
    assert "finding columns: 5,000 of 5,000" in site.err
    assert "writing: 5,000 of 5,000" in site.err


def test_records_without_fields_still_give_a_readable_file(site):
    site.send([])
    assert parquet.read_table(site.export("empty.parquet")).num_rows == 0
    site.send([None, {}])
    assert parquet.read_table(site.export("a.parquet"))["_offset"].to_pylist() == [0, 1]
    assert len(csv_rows(site.export("a.csv"))) == 3


def test_bad_arguments_are_refused_by_name(site):
    site.export("a.csv", code=3)
    assert "does not exist" in site.err
    site.admin.create_topic("t")
    for words, code, text in (
        (["a.xlsx"], 2, "end its name in .parquet, .csv"),
        (["a.csv", "--since=-1h", "--until=-2h"], 2, "swap"),
        (["a.csv", "--schema", __file__], 2, "only to Parquet"),
        (["a.parquet", "--schema", __file__], 2, "name a Parquet file"),
        (["missing/a.csv"], 1, "its folder exists"),
    ):
        site.export(*words, code=code)
        assert text in site.err
    assert list(site.folder.iterdir()) == []
