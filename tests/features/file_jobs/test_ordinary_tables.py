"""Tables as people save them need no option, and keep each cell."""

import csv
import io
import random
import zlib

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.jobs.positions import FileState, JobFormat, Position, prepare_topic, value_of
from ringlog.services.files.formats import lines
from tests.features.file_jobs.conftest import append


def table_of(target):
    values = target.values()
    return [list(values[0]), *(list(one.values()) for one in values)]


@pytest.mark.parametrize(
    "text",
    [
        "country,2021,2022\nNO,1.5,1987\nSE,2,\n",
        "country,2020,2010,2000\nNO,1,2,3\n",
        "country,1/22/20,1/23/20\nNO,0,4\n",
        "country,0-14,15-64,65+\nNO,17,65,18\n",
        ",0,1\n0,5,7\n1,2,2\n",
        "id,code\n1,  7\n 2, \n",
        "name,type\nid,int\nname,text\n",
        "word\n  a\nWord\n",
        "id,closed\nA,open\n" + "B,2024-03-04\n" * 9,
        "id,price\nA,pending\n" + "B,1.5\n" * 9,
        "who,Tea\nann,Tea\nben,\n",
        "onset,duration,0,1\n0.0,0.35,a,2\n1.0,0.35,b,2\n",
        "age,type,count\n65+,Deaths,3\nTotal,Visits,9\nTotal,Deaths,5\n",
    ],
)
def test_each_cell_is_kept(target, text):
    target.produce(append("a.csv", text))
    assert table_of(target) == [line.split(",") for line in text.splitlines()]


@pytest.mark.parametrize(
    ("text", "table"),
    [
        ("id,id,id.1,id\n1,2,3,4\n", [["id", "id.2", "id.1", "id.3"], ["1", "2", "3", "4"]]),
        ('id, name\n1, "a, b"\n', [["id", "name"], ["1", "a, b"]]),
        ("id,name, note\n1, ann, x\n", [["id", "name", "note"], ["1", " ann", " x"]]),
        ('n\n1\n""\n\n2\n""\n', [["n"], ["1"], [""], ["2"], [""]]),
        ('"net\nweight";"id"\n"1,5";"a"\n', [["net\nweight", "id"], ["1,5", "a"]]),
        ('size 5";id\n1,5;a\n', [['size 5"', "id"], ["1,5", "a"]]),
    ],
)
@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_names_and_quotes(target, monkeypatch, chunk_bytes, text, table):
    monkeypatch.setattr(lines, "CHUNK_BYTES", chunk_bytes)
    target.produce(append("a.csv", text))
    assert table_of(target) == table


def test_a_numbered_name_chooses_its_column(target):
    target.produce(append("a.csv", "id,id\n1,2\n"), "--key-field=id.1", "--column-type=id.1=int")
    assert [(one.key, one.value) for one in target.records()] == [(b"2", b'{"id":"1","id.1":2}')]


@pytest.mark.parametrize("block_rows", [2, 512])
@pytest.mark.parametrize("is_quoted", [False, True])
def test_tsv_keeps_its_rows_with_or_without_quoting(target, monkeypatch, is_quoted, block_rows):
    monkeypatch.setattr(lines, "BLOCK_ROWS", block_rows)
    cells = ["x"] * 8 + ['"Nordic', '"A" side', '"A" and "B"', ""]
    last_cells = [*cells, '27"']
    if is_quoted:
        cells = last_cells = [*last_cells, "a\nb", "a\n\nb\n", "a\tb", '"a"']
    rng = random.Random(1)
    table = [["id", "b", "c"]]
    table += [[str(n), rng.choice(cells), rng.choice(last_cells)] for n in range(1000)]
    csv.writer(quoted := io.StringIO(), delimiter="\t").writerows(table)
    plain = "".join("\t".join(row) + "\n" for row in table)
    target.produce(append("a.tsv", quoted.getvalue() if is_quoted else plain))
    assert table_of(target) == table


@pytest.mark.parametrize("first", ["1,pending,pending", "1,NA,null", "1,inf,-inf", "1,\\N,open"])
def test_words_for_missing_amounts_make_no_header_row(target, first):
    assert "--columns" in target.produce(append("a.csv", f"{first}\n2,5,7\n3,6,8\n"), code=2)


def store_two_rows(target, name, checksum, head=None):
    """Store two records and their job's position as release 0.12.0 did."""
    state = FileState(name=name, head=head, format=JobFormat(form="csv"))
    position = Position(rows=2, records=2, checksum=checksum, file=state)
    with Admin(target.address) as admin, BatchProducer(target.address) as producer:
        prepare_topic(admin, target.topic)
        producer.send(f"{target.topic}.ringlog-jobs", value_of(position), f"nightly/{name}")
        producer.send_many(target.topic, ["1", "2"])


def test_a_job_continues_a_position_that_does_not_count_empty_cells(target):
    store_two_rows(target, "a.csv", zlib.crc32(b"n1\n2\n"))
    target.job(append("a.csv", 'n\n1\n""\n2\n3\n'))
    assert target.values() == [1, 2, {"n": "3"}]


def test_a_job_continues_after_joined_rows_and_joins_no_more(target):
    joined = b'1\t"Nordic\t1\n2\tx\t2\n3\t27"\t3'
    stored = joined + b"\n4\tx\t4\n"
    store_two_rows(target, "a.tsv", zlib.crc32(b"a\nb\nc" + stored), zlib.crc32(joined))
    target.job(append("a.tsv", b"a\tb\tc\n" + stored + b"5\tx\t5\n"))
    assert "joins whole rows" in target.job(append("a.tsv", '6\t"A\t6\n7\t9"\t7\n'), code=2)
    assert target.values() == [1, 2, {"a": "5", "b": "x", "c": "5"}]


def test_a_rewritten_tsv_file_is_not_blamed_for_its_stray_quote(target):
    store_two_rows(target, "a.tsv", 7)
    assert "rewritten" in target.job(append("a.tsv", 'a\tb\n1\t"A" side\n2\tx\n'), code=2)
