"""Jobs that read Avro files and kcat's dumps."""

import gzip
from pathlib import Path

from tests.features.file_jobs.conftest import append
from tests.fixtures.avro_files import avro_file, record

ROWS = [{"n": n} for n in range(1000, 1300)]
AVRO = avro_file(record(n="long"), ROWS, codec="deflate", sync_interval=200)


def test_an_avro_file_is_sent_once_even_if_it_is_archived(target):
    options = ("in", "--files-are=deliveries", "--key-field=n")
    path = Path(append("in/day=7/a.avro", AVRO))
    target.job(*options)
    assert "sent 0 records" in target.job(*options)
    append(f"{path}.gz", gzip.compress(AVRO))
    path.unlink()
    assert "sent 0 records" in target.job(*options)
    assert target.values() == [row | {"day": 7} for row in ROWS]


def test_a_cut_avro_file_fails_after_the_others_and_is_continued(target):
    append("in/a.avro", AVRO[:-30])
    append("in/b.avro", avro_file("long", [7]))
    for _ in range(2):
        error = target.job("in", code=2)
        assert "a.avro: the Avro input is damaged or cut off in the block at byte" in error
    append("in/a.avro", AVRO[-30:])
    target.job("in")
    assert target.values() == [*ROWS[:200], 7, *ROWS[200:]]


def test_a_string_that_is_not_utf8_is_set_aside_once(target):
    append("in/a.avro", avro_file("string", ["a", "Zo?", "b"]).replace(b"Zo?", b"Zo\xeb"))
    assert "row 2 of the input has a string that is not UTF-8" in target.job("in", code=2)
    for _ in range(2):
        target.job("in", "--bad-rows=bad")
    assert target.values() == ["a", "b"]
    assert len(Path("bad").read_text().splitlines()) == 1


def test_naming_the_branches_later_repeats_no_row(target, unchecked):
    content = avro_file(["string", "bytes"], ["a"] * 200, sync_interval=100)
    append("in/a.avro", content[:-30])
    target.job("in", "--files-are=deliveries", "--no-avro-union-names", code=2)
    stored = target.values()
    target.job("in", "--files-are=deliveries", "--avro-union-names", code=2)
    assert target.values() == stored != []


def test_a_growing_dump_of_kcat_is_sent_once(target):
    line = b'{"ts":1700000000000,"headers":["h","1"],"key":"k","payload":%b}\n'
    dump = line % b'"\xff\\u0000"' + line % b"null"
    for part in (dump[:-9], dump[-9:], b""):
        target.job(append("dump.json", part), "--format=kcat", "--files-are=logs")
    stored = [(one.key, one.value, list(one.headers), one.timestamp) for one in target.records()]
    assert stored == [
        (b"k", value, [("h", b"1")], 1_700_000_000_000) for value in (b"\xff\0", None)
    ]
