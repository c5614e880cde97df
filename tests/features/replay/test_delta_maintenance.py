"""A Delta table stays right while its owner maintains it, and as it gets old."""

import os
import re
import shutil
import subprocess
import sys
import time
import uuid
from datetime import date
from pathlib import Path

import polars
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.fs import DeltaStorageHandler
from pyarrow import parquet

from ringlog.client import BatchProducer
from ringlog.services.delta.files import Files
from ringlog.services.delta.rows import first_schema
from ringlog.services.delta.table import _location
from tests.features.replay.test_delta import export, numbers, send
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.waiting import until

DAYS = [1_700_000_000_000 + day * 86_400_000 for day in range(3)]
RETENTION = "delta.deletedFileRetentionDuration"


def owner(site):
    return DeltaTable(site.folder / "table")


def night(site, *values):
    send(site, values)
    return numbers(site)


def edit_log(site, pattern, replacement):
    for commit in site.folder.glob("table/_delta_log/*.json"):
        commit.write_text(re.sub(pattern, replacement, commit.read_text()))


def expire_log(site):
    owner(site).alter.set_table_description("maintained")
    owner(site).create_checkpoint()
    for commit in sorted(site.folder.glob("table/_delta_log/*.json"))[:-1]:
        commit.unlink()


@pytest.mark.parametrize(("cause", "kept"), [("rewound", [0, 2, 3]), ("missing", [0, 3])])
def test_a_restore_that_undoes_an_export_stops_it(site, cause, kept):
    night(site, 0, 1)
    owner(site).delete("n = 1")
    good = owner(site).version()
    assert night(site, 2) == [0, 2]
    owner(site).optimize.compact()
    owner(site).restore(good)
    send(site, [3])
    assert numbers(site, code=3) == [0]
    assert "RESTORE" in site.err
    assert numbers(site, "--accept", cause) == numbers(site) == kept


def test_other_maintenance_stops_nothing(site):
    night(site, 0, 1)
    good = owner(site).version()
    owner(site).delete("n = 0")
    numbers(site)
    owner(site).restore(good)
    assert night(site, 2) == [0, 1, 2]
    owner(site).optimize.compact()
    owner(site).delete()
    owner(site).vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert night(site, 3) == [3]


def test_a_repair_that_drops_rows_stops_it(site):
    night(site, 0)
    (lost,) = owner(site).file_uris()
    night(site, 1)
    Path(lost).unlink()
    owner(site).repair()
    assert numbers(site, code=3) == numbers(site, "--accept=missing") == numbers(site) == [1]


def test_without_its_commit_in_the_log_the_rows_decide(site):
    site.admin.create_topic("t", 2)
    send(site, [9], partition=1)
    with BatchProducer(site.address, transactional_id="id") as one, one.transaction() as tx:
        tx.send("t", b'{"n": 0}', partition=0)
    numbers(site)
    expire_log(site)
    good = owner(site).version()
    assert night(site, 1) == [0, 1, 9]
    owner(site).restore(good)
    expire_log(site)
    assert numbers(site, code=3) == [0, 9]
    assert numbers(site, "--accept=rewound") == numbers(site) == [0, 1, 9]


def test_only_an_empty_table_is_new(site):
    night(site, 0)
    rows = owner(site).to_pyarrow_dataset().to_table()
    shutil.rmtree(site.folder / "table")
    write_deltalake(site.folder / "table", rows)
    send(site, [1])
    assert numbers(site, code=3) == [0]
    assert numbers(site, "--accept=rewound") == [0, 1]


def test_offsets_that_a_checkpoint_drops_are_found_in_the_log(site):
    night(site, 0, 1)
    owner(site).delete("n = 1")
    owner(site).create_checkpoint()
    (checkpoint,) = site.folder.glob("table/_delta_log/*.parquet")
    actions = parquet.read_table(checkpoint)
    assert all(one["lastUpdated"] for one in actions["txn"].drop_null().to_pylist())
    parquet.write_table(actions.filter(actions["txn"].is_null()), checkpoint)
    checkpoint.with_name("_last_checkpoint").unlink()
    edit_log(site, r'"lastUpdated":\d+', '"lastUpdated":null')  # as 0.6.0 wrote them
    assert night(site, 2) == [0, 2]


def test_a_tombstone_that_was_removed_unexported_stops_the_export(site):
    def is_purged():
        site.admin.compact_topic("t")
        return len(list(site.consumer().replay("t"))) == 1

    site.admin.create_topic("t", config={"cleanup.policy": "compact", "delete.retention.ms": 1})
    send(site, [0], key="a")
    export(site)
    site.send([None], key="a")
    send(site, [1], key="b")
    until(is_purged)
    assert len(export(site, code=3)) == 1
    assert "removed tombstones of t-0" in site.err
    export(site, "--accept", "expired")
    assert len(export(site)) == 2


def test_an_append_only_table_is_not_rewritten(site, monkeypatch):
    monkeypatch.setattr("ringlog.services.delta.table.SMALL_FILES", 1)
    night(site, 1)
    owner(site).alter.set_table_properties({"delta.appendOnly": "true"})
    send(site, [1.5])
    assert export(site).select("n", "_misfits").rows() == [(1, None), (None, '{"n":1.5}')]


def test_replaced_files_are_deleted_and_no_others(site):
    night(site, 0, 1)
    (erased,) = map(Path, owner(site).file_uris())
    others = [erased.with_name("copy.parquet"), erased.parent / "backup" / erased.name]
    for path in others:
        path.parent.mkdir(exist_ok=True)
        shutil.copy(erased, path)
    others.append(erased.with_name(f"part-00000-{uuid.uuid4()}-c000.snappy.parquet"))
    parquet.write_table(pa.table({"n": [1]}), others[-1])
    for path in (erased, *others):
        os.utime(path, (1, 1))
    owner(site).delete("n = 0")
    export(site)
    assert erased.exists()
    owner(site).alter.set_table_properties(
        {"delta.deletedFileRetentionDuration": "interval 1 milliseconds"}
    )
    time.sleep(0.01)
    owner(site).create_checkpoint()
    assert numbers(site) == [1]
    assert [path for path in (erased, *others) if not path.exists()] == [erased]


def test_a_file_that_is_restored_during_the_cleanup_stays(site, monkeypatch):
    expired = Files.expired

    def then_restore(*given):
        found = expired(*given)
        assert found
        owner(site).restore(1)
        return found

    night(site, 0, 1)
    owner(site).delete("n = 0")
    owner(site).alter.set_table_properties(
        {"delta.deletedFileRetentionDuration": "interval 1 milliseconds"}
    )
    monkeypatch.setattr(Files, "expired", then_restore)
    assert numbers(site) == [0, 1]


def test_many_days_are_appended_widened_and_merged(site, monkeypatch):
    monkeypatch.setattr("ringlog.services.delta.table.OPEN_DAYS", 2)
    monkeypatch.setattr("ringlog.services.delta.table.SMALL_FILES", 5)
    times = [1_700_000_000_000 + day * 86_400_000 for day in (2, 0, 1, 0)]
    sent = []
    for values in ([1, 2, 3, 4], [5, 6, 7, 8.5], [9, 10, 11, 12]):
        send(site, values, times=times, headers={"h": "x"})
        sent += values
        rows = export(site, "--partition-by=day")
        assert rows["n"].to_list() == sent
        assert rows["_day"].equals(rows["_timestamp"].dt.date())
        assert len(pa.table(owner(site).scan(predicate="n > 1"))) == len(sent) - 1
    assert len(owner(site).file_uris()) == 3


def test_column_mapping_stops_only_a_new_field(site):
    schema = first_schema(is_raw=False, has_day=False).append(pa.field("n", pa.int64()))
    mapping = {"delta.columnMapping.mode": "name"}
    DeltaTable.create(site.folder / "table", schema, configuration=mapping)
    send(site, [1])
    site.export("table", "--format=delta")
    assert pa.table(owner(site).scan())["n"].to_pylist() == [1]
    site.send([{"new": 1}])
    site.export("table", "--format=delta", code=1)
    assert "column mapping" in site.err


def test_a_path_that_deltalake_cannot_use_is_refused(site):
    send(site, [1])
    for name in ("a%20b", "ünï[1]"):
        assert not site.export(name, "--format=delta", code=2).exists()
        assert "path that contains" in site.err
    site.export("100% a", "--format=delta")


@pytest.mark.peers
def test_many_days_a_restore_and_the_cleanup_on_s3(site, tmp_path, monkeypatch):
    def exported(*words, code=0):
        site.run("export", "t", place, "--format=delta", "--partition-by=day", *words, code=code)
        return sorted(pa.table(table().scan())["n"].to_pylist())

    def table():
        uri, options = _location(place)
        return DeltaTable(uri, storage_options=options)

    monkeypatch.setattr("ringlog.services.delta.table.OPEN_DAYS", 2)
    with s3_bucket(tmp_path / "s3", monkeypatch) as place:
        send(site, [1, 2, 3], times=DAYS)
        assert exported() == [1, 2, 3]
        good = table().version()
        send(site, [4.5], times=DAYS)
        assert exported() == [1, 2, 3, 4.5]
        table().restore(good)
        assert exported(code=3) == [1, 2, 3]
        assert exported("--accept=rewound") == [1, 2, 3, 4.5]
        table().alter.set_table_properties({RETENTION: "interval 1 milliseconds"})
        table().create_checkpoint()
        assert table().vacuum(full=True)
        assert exported() == [1, 2, 3, 4.5]
        assert not table().vacuum(full=True)
        files = Files(*_location(place))
        assert files.commit(999) is None
        large = pa.table({"_day": [date(2024, 1, 1)], "n": [os.urandom(12 << 20)]})
        (added,) = files.write_days(large)  # in a multipart upload
        with DeltaStorageHandler(*_location(place)).open_input_file(added.path) as file:
            assert parquet.read_table(pa.BufferReader(file.read()))["n"].equals(large["n"])


def test_a_retention_in_sparks_form_deletes_nothing_early(site):
    night(site, 0, 1)
    owner(site).delete("n = 0")
    settings = {RETENTION: "90 days", "delta.logRetentionDuration": "INTERVAL 90 DAYS"}
    owner(site).alter.set_table_properties(settings | {"delta.checkpointInterval": "1"})
    then_s = int(time.time()) - 40 * 86_400
    edit_log(site, r'"deletionTimestamp":\d+', f'"deletionTimestamp":{then_s * 1000}')
    for path in site.folder.rglob("*"):
        os.utime(path, (then_s, then_s))
    assert night(site, 2) == [1, 2]
    assert all(name in site.err for name in settings)
    assert len(pa.table(DeltaTable(site.folder / "table", version=1).scan())) == 2


def test_offsets_outlast_the_retention_of_transactions(site):
    night(site, 0)
    owner(site).delete()
    owner(site).alter.set_table_properties(
        {"delta.setTransactionRetentionDuration": "interval 1 milliseconds"}
    )
    assert night(site, 1) == [1]
    assert night(site, 2) == [1, 2]


def test_many_days_are_widened_together_with_a_first_local_time(site, monkeypatch):
    monkeypatch.setattr("ringlog.services.delta.table.OPEN_DAYS", 2)
    send(site, [1, 2, 3], times=DAYS)
    export(site, "--partition-by=day")
    send(site, [4.5])
    assert numbers(site, "--column-type=a.b=timestamp_ntz") == [1, 2, 3, 4.5]


def test_a_restore_stops_it_also_if_the_records_have_expired(site):
    night(site, 0, 1)
    site.admin.delete_records("t", 0, 2)
    owner(site).restore(0)
    send(site, [2])
    export(site, code=3)
    assert numbers(site, "--accept=missing") == [2]


def test_a_large_day_that_cannot_be_written_names_the_cause(tmp_path):
    script = """
import os, resource, sys, pyarrow
from ringlog.services.delta.files import Files
resource.setrlimit(resource.RLIMIT_FSIZE, (5000, 5000))
rows = pyarrow.table({"_day": ["2024-01-01"], "n": [os.urandom(12 << 20)]})
Files(sys.argv[1], {}).write_days(rows)
"""
    command = [sys.executable, "-Bc", script, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "File too large" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(("options", "kept"), [((), [0, 2]), (("--accept=rewound",), [0, 1, 2])])
def test_the_newest_rows_are_deleted_after_their_commit_has_left_the_log(site, options, kept):
    night(site, 0, 1)
    expire_log(site)
    owner(site).delete("n = 1")
    send(site, [2])
    assert numbers(site, *options) == kept
    assert "DELETE" in site.err


@pytest.mark.parametrize("is_vacuumed", [False, True])
def test_a_delete_does_not_hide_a_restore_that_has_left_the_log(site, is_vacuumed):
    night(site, 0, 1)
    good = owner(site).version()
    night(site, 2)
    owner(site).restore(good)
    expire_log(site)
    owner(site).delete("n = 0")
    if is_vacuumed:
        owner(site).vacuum(0, dry_run=False, enforce_retention_duration=False)
    send(site, [3])
    assert numbers(site, code=3) == [1]
    assert "after a RESTORE or DELETE" in site.err
    assert numbers(site, "--accept=rewound") == [1, 2, 3]


def test_the_statistics_of_many_days_skip_files_and_hide_no_row(site, monkeypatch):
    monkeypatch.setattr("ringlog.services.delta.table.OPEN_DAYS", 2)
    bounded = {
        "n": [1, 2, 3],
        "text": ["a", "b", "ü"],
        "sum": ["0.10", "0.29", "1.15"],
        "day": [f"2024-07-0{n}" for n in "123"],
        "at": [f"2024-07-0{n}T12:00:00.000999Z" for n in "123"],
        "local": [f"2024-07-0{n}T12:00:00.000999" for n in "123"],
    }
    others = {
        "long": ["a", "b" * 999, None],
        "x": [0.5, "Infinity", None],
        "big": [1, 2**64 + 1, 3],
    }
    columns = bounded | others
    values = [{name: column[n] for name, column in columns.items()} for n in range(3)]
    site.send(({**one, "in": one} for one in values), times=DAYS)
    for _ in ("appended", "rewritten"):
        rows = export(site, "--partition-by=day", "--column-type=sum=decimal(10,2)")
        dataset = owner(site).to_pyarrow_dataset()
        scan = polars.scan_delta(str(site.folder / "table"))
        for name in columns:
            value = rows[name][1]
            wanted = pc.field(name) == pa.scalar(value, dataset.schema.field(name).type)
            assert dataset.count_rows(filter=wanted) == 1, name
            assert len(scan.filter(polars.col(name) == value).collect()) == 1, name
            files = [one for one in dataset.get_fragments(wanted) if "_day=2023" in one.path]
            assert len(files) == 1 or name in others, name
        send(site, [4.5])
