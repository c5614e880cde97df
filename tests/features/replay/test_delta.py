"""`ringlog export --format delta`: each record lands once, with its values unchanged."""

import json
import os
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import date
from http.server import BaseHTTPRequestHandler, HTTPServer

import duckdb
import polars
import pyarrow as pa
import pytest
from deltalake import DeltaTable
from hypothesis import given
from hypothesis import strategies as st

from ringlog.client import BatchProducer
from ringlog.client.tables.arrays import to_columns
from ringlog.services.delta import exporter
from ringlog.services.delta.columns import Growth
from ringlog.services.delta.misfits import sift
from ringlog.services.delta.table import Table, TableFailed, TableUnavailable, _location
from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import PROGRAM
from tests.features.replay.conftest import Site
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.waiting import until


def export(site, *options, code=0):
    """Export, and return the table's rows in the order of their offsets."""
    path = site.export("table", "--format", "delta", *options, code=code)
    return polars.read_delta(str(path)).sort("_partition", "_offset")


def numbers(site, *options, code=0):
    return sorted(export(site, *options, code=code)["n"])


def send(site, values, **options):
    site.send(({"n": one} for one in values), **options)


def test_each_run_appends_only_what_is_new(site):
    day_ms = 1_700_000_000_000
    send(site, [0, 1], times=[day_ms, day_ms + 86_400_000], key="k", headers={"h": "x"})
    assert numbers(site, "--partition-by", "day") == numbers(site) == [0, 1]
    site.admin.add_partitions("t", 2)
    send(site, [2], times=[day_ms], partition=1)
    (group,) = site.admin.list_groups()
    with BatchProducer(site.address, transactional_id="id") as one, one.transaction() as tx:
        tx.send("t", None, "k", partition=0, timestamp_ms=day_ms)
    until(lambda: site.admin.describe_group(group.group_id).lag > 0)
    rows = export(site)
    assert site.admin.describe_group(group.group_id).lag == 0
    assert rows["n"].to_list() == [0, 1, None, 2]
    assert rows["_tombstone"].to_list() == [False, False, True, False]
    assert rows["_day"].to_list() == [date(2023, 11, day) for day in (14, 15, 14, 14)]
    assert (rows["_key"][0], list(rows["_headers"][0])) == (b"k", [{"name": "h", "value": b"x"}])


def test_progress_names_the_group_only_if_it_shows_the_lag(site):
    send(site, [0])
    export(site)
    assert "shows the lag" in site.err
    send(site, [1])
    (group,) = site.admin.list_groups()
    with site.consumer("t", group_id=group.group_id) as member:
        until(member.poll)  # a group with a member cannot be reset
        assert numbers(site) == [0, 1]
    assert "does not show this export's lag" in site.err
    assert "shows the lag" not in site.err


def test_no_value_is_cast_or_dropped(site):
    first = {"id": 1, "sum": 20, "big": 2**60 + 1, "at": "2024-01-01T00:00:00Z", "in": [{"x": 1}]}
    site.send([first])
    export(site)
    odd = {"id": "007", "ID": 2, "big": 0.5, "at": "2024-01-01T00:00:00.000000001Z", "_offset": 9}
    site.send([{**odd, "sum": 1.5, "new": 2**64 - 1, "in": [{"x": 0.5, "y": "z"}]}])
    rows = export(site).to_dict(as_series=False)
    assert (rows["id"], rows["sum"], rows["big"]) == ([1, None], [20, 1.5], [2**60 + 1, None])
    assert rows["in"] == [[{"x": 1, "y": None}], [{"x": 0.5, "y": "z"}]]
    assert (rows["new"], json.loads(rows["_misfits"][1])) == ([None, 2**64 - 1], odd)
    assert "field 'id' fit no column" in site.err
    assert len(export(site)) == 2


NAMES = st.sampled_from("aAb")
SCALARS = st.sampled_from([None, True, 1, 2**53 + 1, 2**64, 10**40, 0.5, "", "007"])
VALUES = st.recursive(SCALARS, lambda one: st.lists(one, max_size=2) | st.dictionaries(NAMES, one))


def joined(stored, misfit=None):
    """Return a value from both of its parts, without null fields."""
    if isinstance(stored, dict):
        both = {name: joined(stored.get(name), (misfit or {}).get(name)) for name in "aAb"}
        return {name: one for name, one in both.items() if one is not None}
    if isinstance(stored, list):
        return list(map(joined, stored))
    if stored is None:
        return None if misfit is None else joined(misfit)
    return (stored, isinstance(stored, bool))


@given(st.lists(st.lists(st.dictionaries(NAMES, VALUES), max_size=4), max_size=4))
def test_the_columns_and_the_misfits_together_are_the_value(batches):
    kind = pa.struct([])
    for rows in batches:
        kind = Growth([], lambda _: True, has_local_times=True).grown(rows, kind)
        fitting, misfits, _ = sift(rows, kind)
        columns = dict(zip(kind.names, to_columns(fitting, list(kind), selects=True), strict=True))
        for index, row in enumerate(rows):
            stored = {name: column[index].as_py() for name, column in columns.items()}
            assert joined(stored, misfits.get(index)) == joined(row)


@pytest.mark.parametrize("last", [3, 3.5])
def test_a_rival_that_commits_first_causes_no_duplicate(site, monkeypatch, last):
    send(site, [1])
    export(site)
    send(site, [2, last])
    append = Table.append

    def after_a_rival(*given):
        monkeypatch.setattr(Table, "append", append)
        export(site)
        append(*given)

    monkeypatch.setattr(Table, "append", after_a_rival)
    assert numbers(site) == [1, 2, last]
    assert "exported 0 records" in site.err


def test_a_long_run_commits_as_it_goes_and_merges_its_files(site, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.replays.tables.batches.PARSED_ROWS", 1)
    monkeypatch.setattr("ringlog.services.delta.table.SMALL_FILES", 2)
    monkeypatch.setattr(exporter, "COMMIT_BATCHES", 2)
    site.send([{"n": 1}, {"n": 1.5}, b"{", {"n": 2}, {"n": 3}])
    assert numbers(site, code=1) == [1, 1.5]
    assert numbers(site, "--skip-bad") == numbers(site) == [1, 1.5, 2, 3]
    assert len(DeltaTable(site.folder / "table").file_uris()) == 1


def test_the_first_commit_of_sparse_rows_is_limited_too(site, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.replays.tables.batches.PARSED_ROWS", 10)
    monkeypatch.setattr(exporter, "COMMIT_CELLS", 1_000)
    site.send({f"{n % 10} {field}": 1 for field in range(10)} for n in range(30))
    assert len(export(site)) == 30
    assert len(DeltaTable(site.folder / "table").file_uris()) > 1


def test_every_file_of_a_table_in_a_folder_is_flushed(site, monkeypatch):
    flushed = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.add(os.fstat(descriptor).st_ino))
    monkeypatch.setattr("ringlog.services.delta.table.SMALL_FILES", 1)
    for number in (1, 2, 2.5):  # an append, a merge and a rewrite
        send(site, [number])
        export(site, "--partition-by", "day")
        assert not [path for path in site.folder.rglob("*") if path.stat().st_ino not in flushed]


def test_expired_records_and_a_new_topic_stop_it(site):
    send(site, [0])
    export(site)
    send(site, [1, 2])
    site.admin.delete_records("t", 0, 2)
    assert numbers(site, "--accept", "recreated", code=3) == [0]
    assert "offsets 1 to 1 of t-0" in site.err
    assert numbers(site, "--accept", "expired") == [0, 2]
    site.admin.delete_topic("t")
    send(site, [3, 4, 5, 6])
    assert numbers(site, code=3) == [0, 2]
    assert numbers(site, "--accept", "recreated") == numbers(site) == [0, 2, 3, 4, 5, 6]


def test_following_accepts_only_the_loss_before_its_start(site, monkeypatch):
    starts = [4]

    def lose_more(*_):
        if not starts:
            raise KeyboardInterrupt
        send(site, [3, 4])
        site.admin.delete_records("t", 0, starts.pop())

    send(site, [0])
    export(site)
    send(site, [1, 2])
    site.admin.delete_records("t", 0, 2)
    monkeypatch.setattr(Table, "compact", lose_more)  # the last step of a round
    assert numbers(site, "--follow", "--interval=0.1s", "--accept=expired", code=3) == [0, 2]


def test_a_restore_stops_it_and_costs_no_new_record(site, tmp_path, capfd):
    url = (tmp_path / "store").as_uri()
    with (
        InProcessBroker(tmp_path / "lost", object_store=url) as broker,
        Site(broker.address, site.folder, capfd) as lost,
    ):
        send(lost, [0])
        lost.run("backup", "now")
        send(lost, [1, 2])
        export(lost)
    assert main(["restore", "--from", url, "--target", site.address]) == 0
    send(site, [3, 4, 5])
    assert numbers(site, code=3) == [0, 1, 2]
    assert numbers(site, "--accept", "restored") == numbers(site) == [0, 1, 2, 3, 4, 5]


def test_raw_values_and_options_that_do_not_fit(site):
    site.send([b"\xff"])
    assert export(site, "--raw")["_raw"].to_list() == [b"\xff"]
    for options, text in (([], "with --raw"), (["--since=-1h"], "only to files")):
        export(site, *options, code=2)
        assert text in site.err
    site.export(".", "--format", "delta", code=2)
    assert "has other files" in site.err


def test_following_ends_when_the_table_stays_unusable(site, monkeypatch):
    def damage(*_):
        (site.folder / "table" / "_delta_log" / f"{2:020}.json").write_text("not JSON")

    send(site, [0])
    monkeypatch.setattr(Table, "compact", damage)  # the last step of the first round
    site.export("table", "--format=delta", "--follow", "--interval=0.1s", code=1)
    assert "trying again" in site.err
    assert "ringlog: cannot use the table" in site.err


def test_following_outlasts_a_full_disk(site, monkeypatch):
    errors = [KeyboardInterrupt(), *[OSError(28, "No space left on device")] * 7]

    def fail(*_arguments, **_options):
        raise errors.pop()

    send(site, [0])
    monkeypatch.setattr("ringlog.services.delta.table.write_deltalake", fail)
    site.export("table", "--format=delta", "--follow", "--interval=0.1s")
    assert errors == []


@pytest.mark.parametrize(
    ("status", "kind"), [(None, TableUnavailable), (503, TableUnavailable), (403, TableFailed)]
)
def test_an_outage_of_the_store_differs_from_a_refusal(monkeypatch, status, kind):
    class Failing(BaseHTTPRequestHandler):
        def do_GET(self):
            if status:
                self.send_error(status)

    def without_retries(place):
        uri, options = _location(place)
        return uri, options | {"max_retries": "0"}

    monkeypatch.setattr("ringlog.services.delta.table._location", without_retries)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test-id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test-secret")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with HTTPServer(("127.0.0.1", 0), Failing) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever, 0.01)
        try:
            with pytest.raises(TableFailed) as caught:
                Table(f"s3://lake/t?endpoint=http://127.0.0.1:{server.server_port}", None, [])
        finally:
            server.shutdown()
    assert caught.type is kind, caught.value


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("where", "kills"),
    [
        ("folder", 1),
        pytest.param("folder", 20, marks=pytest.mark.long),
        pytest.param("s3", 20, marks=pytest.mark.peers),
    ],
)
def test_two_following_exports_that_are_killed(site, tmp_path, monkeypatch, where, kills):
    rng, sent = random.Random(0), []
    folder = nullcontext(str(tmp_path / "table"))
    site.admin.create_topic("t", 3)

    def start():
        words = ["export", "t", place, "--format=delta", "--follow", "--interval=0.1s"]
        return subprocess.Popen([*PROGRAM, *words, "-b", site.address])

    def send_more():
        new = range(len(sent), len(sent) + 50)
        site.send({"n": n, f"field {n // 300}": n / 2 if n % 300 > 150 else n} for n in new)
        sent.extend(new)

    def is_exported():
        assert [one.poll() for one in running] == [None, None]
        groups = [site.admin.describe_group(one.group_id) for one in site.admin.list_groups()]
        return groups and sum(row.committed for row in groups[0].partitions) == len(sent)

    with s3_bucket(tmp_path / "s3", monkeypatch) if where == "s3" else folder as place:
        running = [start(), start()]
        try:
            for _ in range(kills):
                send_more()
                until(is_exported, timeout_s=120)
                send_more()
                time.sleep(rng.random() / 3)
                running[0].kill()
                running.pop(0).wait()
                running.append(start())
            until(is_exported, timeout_s=120)
        finally:
            for one in running:
                one.kill()
                one.wait()
        uri, options = _location(place)
        dataset = DeltaTable(uri, storage_options=options).to_pyarrow_dataset()
        assert sorted(polars.read_delta(uri, storage_options=options or None)["n"]) == sent
        assert sorted(dataset.to_table().to_pandas()["n"]) == sent
        assert duckdb.from_arrow(dataset).order("n").select("n").fetchall() == [(n,) for n in sent]
