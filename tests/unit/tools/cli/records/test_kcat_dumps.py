"""`ringlog produce --format kcat`."""

import json

import pytest

from ringlog.tools.cli.exits import Exit
from tests.unit.services.files import test_formats
from tests.unit.tools.cli.records.test_first_try import records

address = test_formats.address
shell = test_formats.shell

KCAT = ("--format", "kcat")
TIME = 1_700_000_000_000
START = b'{"topic":"orders","partition":3,"offset":8,"tstype":"create","ts":%d,"broker":1,' % TIME


def line(rest):
    return START + rest + b"}\n"


def as_kcat_prints(data):
    """Only quotes, backslashes and control characters are escaped."""
    return json.dumps(data.decode("latin-1"), ensure_ascii=False).encode("latin-1")


def contents(shell):
    return [(one.key, one.value, list(one.headers), one.timestamp) for one in records(shell)]


def test_keys_headers_times_and_tombstones_are_restored(shell):
    dump = (
        line('"headers":["a","1","a",null,"b",""],"key":"Zoë","payload":"{\\"n\\":1}"'.encode())
        + line(b'"key":"anna","payload":null')
        + line(b'"headers":{"a":["1","2"],"b":"3","b":null},"key":null,"payload":""')
    )
    assert "UTF-8" not in shell.produce(dump, *KCAT)
    assert contents(shell) == [
        ("Zoë".encode(), b'{"n":1}', [("a", b"1"), ("a", None), ("b", b"")], TIME),
        (b"anna", None, [], TIME),
        (None, b"", [("a", b"1"), ("a", b"2"), ("b", b"3"), ("b", None)], TIME),
    ]


def test_binary_records_keep_every_byte(shell):
    data = bytes(range(256)) + "ä\ufeff\ufffd".encode() + b"\xed\xa0\x80\xc3"
    text = as_kcat_prints(data)
    warnings = shell.produce(
        line(b'"headers":["h",%b],"key":%b,"payload":%b' % ((text,) * 3)), *KCAT
    )
    assert "line 1 is not UTF-8" in warnings
    assert "U+FFFD" not in warnings
    assert contents(shell) == [(data, data, [("h", data)], TIME)]


@pytest.mark.parametrize("replaced", ["\ufffd".encode(), rb"\ufffd", rb"\uFFFD"])
@pytest.mark.parametrize(
    "rest", [b'"payload":"a%b"', b'"key":"%b","payload":null', b'"headers":["h","%b"],"payload":""']
)
def test_bytes_that_another_tool_has_replaced_make_a_bad_row(shell, rest, replaced):
    about_it = line(rb'"payload":"the text \\ufffd"')
    error = shell.produce(about_it + line(rest % replaced), *KCAT, code=Exit.USAGE)
    assert "line 2 of the input has the character U+FFFD" in error
    assert not records(shell)
    shell.produce(line(rest % replaced), *KCAT, "--encoding=utf-8")
    assert len(records(shell)) == 1


def test_a_record_may_be_smaller_than_its_escapes(shell):
    shell.produce(line(b'"key":null,"payload":' + as_kcat_prints(bytes(900_000))), *KCAT)
    assert [one.value for one in records(shell)] == [bytes(900_000)]


@pytest.mark.parametrize(
    ("encoding", "options"), [("utf-8-sig", ()), ("utf-16", ()), ("cp1252", ("--encoding=cp1252",))]
)
def test_a_dump_may_have_been_saved_on_windows(shell, encoding, options):
    text = line('"key":"ä","payload":"\\u00e4"'.encode()).decode().replace("\n", "\r\n\r\n")
    assert "warning" not in shell.produce(text.encode(encoding), *KCAT, *options)
    assert contents(shell) == [("ä".encode(), "ä".encode(), [], TIME)]


@pytest.mark.parametrize("time", [b"", b'"tstype":"unknown","ts":0,', b'"ts":-1,'])
def test_a_record_without_a_time_gets_the_time_of_sending(shell, time):
    shell.produce(b'{"topic":"t",%b"key":null,"payload":"a"}' % time, *KCAT)
    assert records(shell)[0].timestamp > TIME


@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        (START + b'"key":"a","payload":"cut', "Unterminated string"),
        (b"% Reached end of topic orders [0] at offset 1", "Expecting value"),
        (b"[]", "not a JSON object"),
        (line(b'"key":"a"'), "`payload` is missing"),
        (line(b'"Key":"a","payload":"b"'), "no field named 'Key'"),
        (line(b'"payload":"a","payload":null'), "a field twice"),
        (line(b'"payload":{"n":1}'), "neither a string nor null"),
        (line(b'"payload":null,"payload_error":"no schema"'), "decoded it as Avro"),
        (line(b'"headers":["a"],"payload":"b"'), "pairs"),
        (line(b'"headers":["\xff","a"],"payload":"b"'), "name of a header"),
        (line(b'"payload":"\\ud83d"'), "surrogates"),
        (b'{"ts":"1700000000000","payload":"b"}', "not an integer"),
        (b'{"ts":1700000000000000,"payload":"b"}', "Unix milliseconds"),
    ],
)
def test_a_bad_line_is_named(shell, bad, cause):
    error = shell.produce(line(b'"payload":"good"') + bad, *KCAT, code=Exit.USAGE)
    assert "line 2 of the input" in error
    assert cause in error
    assert not records(shell)


def test_a_dump_is_known_by_its_first_line(shell):
    dump = line(b'"key":"a","payload":"b"')
    assert "--format kcat" in shell.produce(dump, "--format=json", code=Exit.USAGE)
    shell.produce(dump)
    shell.produce(json.dumps(json.loads(dump), sort_keys=True).encode(), name="dump.json")
    shell.produce(dump, "--format=value")
    assert shell.stored() == b"a>b|a>b|>" + dump.strip() + b"|"


@pytest.mark.parametrize("option", ["--key=a", "--key-field=a", "--timestamp-field=ts"])
def test_options_that_the_dump_would_overrule_are_refused(shell, option):
    assert "kcat" in shell.produce(line(b'"payload":"b"'), *KCAT, option, code=Exit.USAGE)
    assert not records(shell)
