"""`ringlog produce` with a folder, whose paths hold fields."""

from pathlib import Path

import pyarrow as pa
import pyarrow.dataset as ds
import pytest

from tests.features.file_jobs.conftest import append

ROWS = [
    {"id": 1, "month": 2, "country": "Côte d'Ivoire/x=y"},
    {"id": 2, "month": 2, "country": None},
    {"id": 3, "month": 10, "country": "7"},
]


def write(form="parquet"):
    table = pa.Table.from_pylist(ROWS)
    by = ["month", "country"]
    ds.write_dataset(table, "sales", format=form, partitioning=by, partitioning_flavor="hive")
    for name in ("_SUCCESS", ".DS_Store", "_temporary/part-0.csv"):
        append(f"sales/{name}", "junk\n")


@pytest.mark.parametrize(
    ("form", "options"), [("parquet", []), ("csv", ["--format", "csv", "--column-type", "id=int"])]
)
def test_a_folder_gives_the_rows_that_pyarrow_reads(target, form, options):
    write(form)
    assert "warning" not in target.produce("sales", "--key-field", "month", *options)
    table = ds.dataset("sales", format=form, partitioning="hive").to_table()
    assert target.values() == table.sort_by("id").to_pylist() == ROWS
    assert [one.key for one in target.records()] == [b"2", b"2", b"10"]


def test_json_lines_keep_their_text_and_their_own_fields(target):
    append("in/day=2024-03-04/zip=007/a.jsonl", '{"n": 1.10}\n{ }\n{"zip": 8}\n')
    target.produce("in", "--timestamp-field", "day", "--timestamp-zone=UTC")
    assert [one.value for one in target.records()] == [
        b'{"n": 1.10,"day":"2024-03-04","zip":"007"}',
        b'{"day":"2024-03-04","zip":"007"}',
        b'{"zip": 8,"day":"2024-03-04"}',
    ]
    assert {one.timestamp for one in target.records()} == {1_709_510_400_000}
    target.produce("in", "--column-type", "zip=int")
    assert target.values()[3]["zip"] == 7


def test_named_files_get_the_fields_of_their_paths_as_typed(target, monkeypatch):
    write()
    target.produce(*sorted(Path("sales").glob("month=*/*/*")))
    assert sorted(target.values(), key=lambda row: row["id"]) == ROWS
    target.produce("sales/month=10", "--no-folder-fields")
    monkeypatch.chdir("sales/month=10")
    target.produce("country=7")
    assert target.values()[3:] == [{"id": 3}, {"id": 3, "country": 7}]


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        (["_SUCCESS"], [], "has no data files"),
        (["a.jsonl", "README.md"], [], "README.md is not named like"),
        (["a.jsonl", "_delta_log/0.json"], [], "Delta Lake"),
        (["k=1/a.csv"], ["--format", "csv-text"], "--no-folder-fields"),
        (["k=1/a.log"], ["--folder-fields"], "--no-folder-fields"),
        (["k=%FF/a.jsonl"], [], "not UTF-8"),
        (["a.log"], ["--bad-rows", "in/bad"], "the next run would send it"),
    ],
)
def test_what_would_store_wrong_records_is_refused(target, names, options, message):
    for name in names:
        append(f"in/{name}", "a\n1\n")
    assert message in target.produce("in", *options, code=2)
    assert not target.records()


def test_a_loop_of_links_is_refused(target):
    append("in/a.log", "1\n")
    Path("in/again").symlink_to(".")
    assert "link to a folder above" in target.produce("in", code=2)


def test_a_rotated_table_may_stand_among_logs(target):
    append("in/app.log", "1\n")
    append("in/events.json.1", "2\n")
    target.produce("in")
    assert target.values() == [1, 2]


@pytest.mark.parametrize("options", [[], ["--format=bytes"], ["--key-separator=:"]])
def test_lines_of_text_get_no_fields(target, options):
    target.produce(append("dag_id=sales/task.log", "INFO:started\n"), *options)
    (record,) = target.records()
    assert b":".join(filter(None, [record.key, record.value])) == b"INFO:started"


def test_json_objects_get_fields_whatever_their_files_name(target):
    target.produce(append("day=1/part-00000", '{"n": 2}\n'))
    assert target.values() == [{"n": 2, "day": 1}]
