"""Exports that are repeated, incomplete or read back, and the events that used to stop them."""

import json
import random
import shlex

import pyarrow as pa
import pytest
from pyarrow import parquet

from ringlog.client import BatchProducer

TIME_MS = 1_700_000_000_000
TEXTS = ["", "007", "=A1", 'a,"b"\r\nc', "é🙂", "null", "[not JSON"]


def random_value(rng):
    """Return an event. Its fields are always present, since a table makes missing ones null."""
    event = {
        "id": rng.choice([None, rng.getrandbits(62)]),
        "text": rng.choice(TEXTS),
        "mixed": rng.choice([1, "1", True, 0.1, [], {}]),
        "inner": {"list": [rng.random()] * rng.randrange(3), "empty": {}},
        "_key": rng.choice(TEXTS),
    }
    return json.dumps(rng.choice([event] * 4 + [[1, "a"], "text"])).encode()


@pytest.mark.parametrize("layout", ["--raw", "--metadata", "--skip-bad"])
@pytest.mark.parametrize("name", ["a.parquet", "a.csv.gz", "a.jsonl.zst"])
def test_produce_reads_back_what_export_writes(site, name, layout):
    rng = random.Random(name + layout)
    any_bytes = [None, b"\xff\x00", *map(str.encode, TEXTS)]
    others = {"--raw": any_bytes, "--metadata": [None], "--skip-bad": []}[layout]
    for topic in ("t", "copy"):
        site.admin.create_topic(topic)
    with BatchProducer(site.address, raise_on_failure=True) as producer:
        for _ in range(200):
            headers = [(rng.choice("hé"), rng.choice(any_bytes)) for _ in range(rng.randrange(3))]
            value = rng.choice([random_value(rng)] * 5 + others)
            time_ms = TIME_MS + rng.randrange(2_000)
            producer.send("t", value, rng.choice(any_bytes), headers, timestamp_ms=time_ms)
    path = site.export(name, layout)
    site.run("produce", "copy", path, *([] if others else ["--format", "export"]))
    reader = site.consumer(value_deserializer=None if layout == "--raw" else "json")
    for old, new in zip(reader.replay("t"), reader.replay("copy"), strict=True):
        assert new.value == old.value
        if others:
            assert (new.key, new.timestamp, new.headers) == (old.key, old.timestamp, old.headers)
    if others:
        site.run("produce", "copy", path, "--key-field", "id", code=2)
        assert "have their own keys" in site.err


@pytest.mark.parametrize("layout", ["--raw", "--metadata"])
def test_an_export_that_another_tool_has_saved_does_not_lose_its_keys(site, layout):
    site.send([{"n": 1}], key="k")
    row = json.loads(site.export("a.jsonl", layout).read_text())
    text = site.export("a.csv", layout).read_text()
    saved = [
        ("b.jsonl", json.dumps(row, sort_keys=True)),
        ("b.csv", text.replace('"', "", 2 * text.splitlines()[0].count(",") + 2)),
        ("b.csv", text.replace(",", ";")),
        ("b.csv", text.upper()),
        ("b.csv", "sep=,\n" + text),
    ]
    for name, content in saved:
        (site.folder / name).write_text(content)
        site.run("produce", "t", site.folder / name, code=2)
        assert "an export must be unchanged" in site.err
    printed = site.run("consume", "t", "--until-end", "--format", "json")
    loadable = {
        "c.jsonl": json.dumps(row),
        "d.jsonl": json.dumps(json.loads(printed), sort_keys=True),  # as by jq -S
        "c.csv": text + "\n \n",
    }
    for name, content in loadable.items():
        (site.folder / name).write_text(content)
        site.run("produce", "t", site.folder / name)
    records = site.consumer(value_deserializer="json").replay("t")
    assert [(one.key, one.value) for one in records] == [(b"k", {"n": 1})] * 4


def test_a_value_that_only_mentions_the_columns_of_an_export_is_sent(site):
    site.send([{"n": 1}])
    value = {"failed": json.loads(site.export("a.jsonl", "--metadata").read_text())}
    (site.folder / "app.jsonl").write_text(json.dumps(value))
    (site.folder / "app.log").write_text(f"WARN {value}\n")
    site.run("produce", "t", site.folder / "app.jsonl")
    site.run("produce", "t", site.folder / "app.log")
    values = [one.value.decode() for one in site.consumer().replay("t")]
    assert values[1:] == [json.dumps(value), f"WARN {value}"]


@pytest.mark.parametrize("stored", [1, 2])
def test_the_command_that_resumes_an_export_still_reads_it_as_one(site, monkeypatch, stored):
    monkeypatch.setattr("ringlog.services.files.first_pass.MAX_CHECKED_BYTES", 0)
    monkeypatch.chdir(site.folder)  # the printed command names a file for bad rows
    values = [{"n": n} for n in range(3)]
    site.send(values, key="k")
    site.admin.create_topic("copy")
    path = site.export("a.csv", "--metadata")
    whole = path.read_text()
    path.write_text("\n".join([*whole.splitlines()[: 1 + stored], "0,\n"]))
    site.run("produce", "copy", path, code=2)
    path.write_text(whole)
    site.run(*shlex.split(site.err.partition("to resume, run: ringlog ")[2]))
    records = site.consumer(value_deserializer="json").replay("copy")
    assert [(one.key, one.value) for one in records] == [(b"k", value) for value in values]


def test_an_edited_export_is_refused_rather_than_misread(site):
    site.send([{"n": 1}], key="k")
    row = json.loads(site.export("a.jsonl", "--metadata").read_text())
    header, line = site.export("a.csv", "--metadata").read_text().splitlines()
    quoted = line.replace("0,0,", '"0","0",').replace(",,", ',"",')
    edits = {
        json.dumps(row, sort_keys=True): "reordered",
        f"{header}\n{quoted}": "offset is not a number",
        f"{header}\n,,,,,,": "offset is not a number",
        f"{header}\n0,0": "this row has 2",
        f'"title",,,,,,\n{header}\n{line}': "no header of an export",
    }
    for text, cause in edits.items():
        (site.folder / "edited").write_text(text + "\n")
        site.run("produce", "t", site.folder / "edited", "--format", "export", code=2)
        assert cause in site.err
    for text in (json.dumps(row, sort_keys=True), f"{header}\n{line}".replace('"', "")):
        (site.folder / "edited").write_text(text + "\n")
        site.run("produce", "t", site.folder / "edited", code=2)
        assert "an export must be unchanged" in site.err


def test_a_flipped_bit_in_parquet_is_noticed(site):
    site.send([value := random.Random(0).randbytes(10_000)])
    path = site.export("a.parquet", "--raw")
    path.write_bytes(path.read_bytes().replace(value[5_000:5_010], bytes(10)))
    site.run("produce", "t", path, "--format", "export", code=2)


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_files_in_one_folder_fit_together_or_the_difference_is_named(site, suffix):
    site.send([{"amount": 20}], key="k")
    first = site.export(f"1.{suffix}", "--metadata")
    site.send([{"amount": 2.0, "tip": 1}], key="k")
    second = site.export(f"2.{suffix}", "--schema", first)
    assert "warning" not in site.err
    site.export(f"3.{suffix}", "--metadata")
    assert all(word in site.err for word in ("'tip'", "--schema"))
    if suffix == "parquet":
        assert parquet.read_table(site.folder / "3.parquet")["amount"].type == pa.int64()
        assert parquet.read_table(second)["_key"].to_pylist() == [b"k", b"k"]


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_a_schema_that_cannot_mark_tombstones_is_refused(site, suffix):
    site.send([{"amount": 20}], key="k")
    first = site.export(f"1.{suffix}", "--metadata")
    site.send([None], key="k")
    assert not site.export(f"2.{suffix}", "--schema", first, code=2).exists()
    assert "the range has tombstones" in site.err
    site.export(f"4.{suffix}", "--schema", site.export(f"3.{suffix}", "--metadata"))
    assert "the range has tombstones" not in site.err


def export_days(site, *days, code=0):
    """Export each list of values to a file of its own. `code` is that of the last export."""
    for number, values in enumerate(days):
        time_ms = TIME_MS + number
        site.send(values, [time_ms] * len(values))
        span = ("--since", time_ms, "--until", time_ms + 1, "--skip-bad")
        path = site.export(f"{number}.parquet", *span, code=code * (values is days[-1]))
    return path


def test_a_parquet_file_takes_the_columns_of_the_earlier_ones(site):
    first = [{"amount": 1.5, "note": "a", "to": {"zip": "007", "weight": 0.5}}]
    last = export_days(site, first, [{"to": {"weight": 2}, "amount": 20}])
    assert "warning" not in site.err
    assert parquet.read_schema(last) == parquet.read_schema(site.folder / "0.parquet")
    assert parquet.read_table(last).to_pylist() == [
        {"amount": 20, "note": None, "to": {"zip": None, "weight": 2}}
    ]
    assert parquet.read_schema(site.export("few.parquet", "--fields=amount")).names == ["amount"]


@pytest.mark.parametrize(
    ("first", "later"), [(b"20", b"1.25"), (b"1.5", b"0.12345678901234567891"), (b'"a"', b"7")]
)
def test_a_value_that_does_not_fit_the_earlier_files_is_refused(site, first, later):
    days = ([b'{"amount":%b}' % one] for one in (first, later))
    assert not export_days(site, *days, code=2).exists()
    assert "field 'amount' does not fit" in site.err


def test_text_among_numbers_gets_quotes_only_if_it_could_be_misread(site):
    rows = [{"size": one} for one in (42, "XL", "42", True, "", None)]
    site.send(rows)
    path = site.export("a.parquet")
    assert parquet.read_table(path)["size"].to_pylist() == ["42", "XL", '"42"', "true", "", None]
    site.run("produce", "t", path)
    assert [json.loads(one.value) for one in site.consumer().replay("t")] == rows * 2


def test_a_lone_minus_is_no_formula(site):
    site.send([{"a": "-", "b": "-A1"}])
    assert site.export("a.csv").read_text().splitlines()[1] == '"-","\'-A1"'


@pytest.mark.parametrize("suffix", ["parquet", "csv", "jsonl"])
def test_the_export_of_a_compacted_topic_has_its_keys_and_deletions(site, suffix):
    site.admin.create_topic("t", config={"cleanup.policy": "compact"})
    site.admin.create_topic("copy")
    site.send([{"n": 1}], key="k")
    site.export(f"1.{suffix}")
    site.send([None], key="k")
    path = site.export(f"2.{suffix}")
    assert "warning" not in site.err
    site.run("produce", "copy", path)
    copies = [(one.key, one.value) for one in site.consumer().replay("copy")]
    assert copies == [(b"k", b'{"n":1}'), (b"k", None)]
    assert "_key" not in site.run("export", "t", "-", "--no-metadata")


def test_a_time_column_takes_milliseconds_and_no_other_unit(site):
    times = [TIME_MS, "2023-11-14T22:13:20Z", None, TIME_MS // 1000, TIME_MS * 1000]
    site.send({"at": one} for one in times)
    schema = site.folder / "schema.parquet"
    parquet.write_table(pa.schema({"at": pa.timestamp("ms", "UTC")}).empty_table(), schema)
    table = parquet.read_table(site.export("a.parquet", "--schema", schema, "--skip-bad"))
    assert table["at"].cast(pa.int64()).to_pylist() == [TIME_MS, TIME_MS, None]
    assert "does not look like milliseconds" in site.err


def test_a_column_that_was_always_null_takes_a_type_later(site):
    site.send([{"note": None}])
    first = site.export("1.parquet")
    site.send([{"note": "late"}])
    second = site.export("2.parquet", "--schema", first)
    assert parquet.read_table(second)["note"].to_pylist() == [None, "late"]


def test_wide_and_deep_values_do_not_stop_an_export(site):
    events = [{f"kind {kind}": dict.fromkeys(map(str, range(200)), 1)} for kind in range(11)]
    deep = b'{"deep":' + b"[" * 600 + b"NaN" + b"]" * 600 + b"}"
    site.send([*events, deep, rb'{"text":"\\ud83d \ud83d\ude42"}'])
    assert site.export("a.jsonl").read_bytes().splitlines()[-2] == deep
    assert parquet.read_table(site.export("a.parquet"))["text"][-1].as_py() == "\\ud83d 🙂"
    out = site.run("export", "t", "-", "--format=csv", "--fields", "kind 0.7,absent")
    assert out.splitlines()[:3] == ['"kind 0.7","absent"', "1,", ","]
    assert "no record has a value in absent" in site.err


@pytest.mark.parametrize("cut", [rb'{"n":2,"text":"\ud83d"}', rb'{"n":2,"in":[{"\ude42":1}]}'])
def test_half_a_surrogate_pair_is_kept_or_refused(site, cut):
    site.send([{"n": 1}, cut])
    assert site.export("a.jsonl").read_bytes().splitlines()[-1] == cut
    for form in ("csv", "parquet"):
        site.run("export", "t", "-", "--format", form, code=1)
        assert "offset 1: it has half of a surrogate pair" in site.err
    assert parquet.read_table(site.export("a.parquet", "--skip-bad")).to_pylist() == [{"n": 1}]
    assert site.run("export", "t", "-", "--format=csv", "--fields=n").split() == ['"n"', "1", "2"]


def test_pandas_keeps_large_optional_ids(site):
    site.send([{"other": 1}, {"id": 2**60 + 1}])
    assert int(site.consumer().replay_arrow("t", fields=True).read_pandas()["id"][1]) == 2**60 + 1
