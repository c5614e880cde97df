"""The input formats of `produce` and the ranges and templates of `consume`, on a real broker."""

import codecs
import gzip
import json
import time
import uuid

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.services.files import first_pass
from ringlog.services.files.formats import lines
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from tests.fixtures.broker import InProcessBroker

ALL = ("--from-beginning", "--until-end")
KEYED = ("--key-separator", ":")
CSV = ("--format", "csv-text", "--key-field", "id")


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker.address


class Shell:
    """Runs commands against the broker. `topic` has one partition."""

    def __init__(self, address, folder, capture):
        self.address, self.folder, self.capture = address, folder, capture
        self.topic = self.new_topic()

    def new_topic(self, partitions=1):
        name = uuid.uuid4().hex
        with Admin(self.address) as admin:
            admin.create_topic(name, partitions, config={"storage": "memory"})
        return name

    def produce(self, content, *options, code=Exit.DONE, name="input"):
        """Return what the command printed on standard error."""
        path = self.folder / name
        path.write_bytes(content)
        ended = main(["produce", self.topic, "--file", str(path), "-b", self.address, *options])
        err = self.capture.readouterr().err.decode()
        assert ended == code, err
        return err

    def consume(self, *arguments):
        assert main(["consume", *arguments, "-b", self.address]) == Exit.DONE
        return self.capture.readouterr().out

    def stored(self):
        return self.consume(self.topic, *ALL, "--template", "{key}>{value}", "--delimiter", "|")


@pytest.fixture
def unchecked(monkeypatch):
    """Makes each file too large to be checked before it is sent."""
    monkeypatch.setattr(first_pass, "MAX_CHECKED_BYTES", 0)


@pytest.fixture
def shell(address, tmp_path, capsysbinary):
    return Shell(address, tmp_path, capsysbinary)


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("ä:1\r\n\r\nb:2\r\n \r\n".encode("utf-8-sig"), ["--text"]),
        ("ä:1\r\nb:2\r\n".encode("utf-16"), []),
        ("ä:1\r\nb:2\r\n".encode("utf-16"), ["--encoding", "cp1252"]),
        ("ä:1\rb:2\r".encode(), []),
        ("ä:1\nb:2".encode("utf-16-be"), ["--encoding", "utf-16-be"]),
        ("ä:1\nb:2".encode("utf-32"), ["--encoding", "utf-32"]),
        ("ä:1\n".encode("utf-8-sig") + "b:2\n".encode("utf-8-sig"), ["--text"]),
        ("ä:1\nb:2\n".encode("cp1252"), ["--encoding", "cp1252"]),
        ("ä:1\0b:2\0".encode(), ["--text", "--delimiter", r"\0"]),
        ("ä:1\nb:2\n\n\r\n".encode(), []),
    ],
)
def test_text_gives_the_same_records_however_it_was_saved(shell, monkeypatch, content, options):
    monkeypatch.setattr(lines, "CHUNK_BYTES", 3)
    assert "warning" not in shell.produce(content, *KEYED, *options)
    assert shell.stored().decode() == "ä>1|b>2|"


@pytest.mark.parametrize(
    "content", [codecs.BOM_UTF8 + b"a\r\nb\r\n", "a\n".encode("utf-16") + b"\n", b"\xe4\n\n\n"]
)
def test_the_format_bytes_changes_nothing(shell, content):
    assert "warning" not in shell.produce(content, "--format", "bytes", name="a.csv")
    assert shell.consume(shell.topic, *ALL) == content


def test_json_copies_keys_values_headers_and_timestamps(shell):
    source = shell.new_topic()
    with BatchProducer(shell.address) as producer:
        headers = [("h", b"\xff"), ("h", None), ("ü", b"")]
        producer.send(source, b"\xfe\n", b"\xfd", headers, timestamp_ms=1_700_000_000_123)
        producer.send(source, None, "kü")
        producer.send(source, "a\u2028b")
    dump = shell.consume(source, *ALL, "--format", "json")
    shell.produce(dump + b"\n", "--format", "json")
    copy = shell.consume(shell.topic, *ALL, "--format", "json")
    assert copy.count(b"\n") == 3
    assert copy == dump.replace(source.encode(), shell.topic.encode())


def test_fixed_key_and_headers_from_standard_input(shell, monkeypatch):
    (shell.folder / "piped").write_text("v\n")
    with (shell.folder / "piped").open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        shell.produce(b"", "--file", "-", "--key", "k", "--header", "a=1", "--header", "b=x=y")
    template = r"{partition}/{offset}\t{key} {value} {{{headers}}} {header.a}{header.c}"
    assert shell.consume(shell.topic, *ALL, "--template", template) == b"0/0\tk v {a=1,b=x=y} 1\n"


def test_key_from_a_json_field(shell):
    shell.produce(b'{"u": {"id": "a"}}\r\n\n{"u.id": 1.50}\n', "--key-field", "u.id")
    assert shell.stored() == b'a>{"u": {"id": "a"}}|1.50>{"u.id": 1.50}|'


@pytest.mark.parametrize(
    ("content", "stored"),
    [
        (b'n,id\r\n"x,\n\ny",007\r\n,\r\n', b'007>"x,\n\ny",007|'),
        (b"\nn; ID \n1,5; a \n", b"a>1,5; a |"),
        (b"n\tid\r1\ta\r", b"a>1\ta|"),
        (b"sep=:\nn:id\n1:a\n", b"a>1:a|"),
        (b'id,n\r\n7,"x\r\ny\rz"\r\n', b'7>7,"x\r\ny\rz"|'),
        (b'id,n\r7,"x\ny\rz"\r8,\r', b'7>7,"x\ny\rz"|8>8,|'),
        (b"id;kg, net, dry\n7;1,5\n", b"7>7;1,5|"),
        (b"id,n,\n7,x\n", b"7>7,x|"),
    ],
)
def test_key_from_a_csv_column(shell, content, stored):
    shell.produce(content, *CSV)
    assert shell.stored() == stored


@pytest.mark.parametrize(
    ("content", "options", "stored"),
    [
        (b'id\tn\n7\t"A" side\n', ["--csv-no-quotes"], b'7>7\t"A" side|'),
        (b"n:id\nx,y:7\n", ["--csv-separator", ":"], b"7>x,y:7|"),
        (b"id,n\n7\n", ["--csv-short-rows"], b"7>7|"),
        (b"id,n\n7\n", ["--csv-short-rows", "--format=csv"], b'7>{"id":"7","n":null}|'),
        (
            b'id; n;\n07;"a ""b""\r\n";\n',
            ["--format=csv", "--csv-as-json"],
            b'07>{"id":"07","n":"a \\"b\\"\\r\\n"}|',
        ),
    ],
)
def test_csv_options(shell, content, options, stored):
    assert "warning" not in shell.produce(content, *CSV, *options)
    assert shell.stored() == stored


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_gzip_is_read_and_a_cut_off_line_is_not_sent(shell, unchecked, monkeypatch, chunk_bytes):
    monkeypatch.setattr(lines, "CHUNK_BYTES", chunk_bytes)
    shell.produce(gzip.compress(b"id,n\na,") + gzip.compress(b"1\n") + bytes(9), *CSV)
    shell.produce(gzip.compress(b"b\n"), name="log.gz")
    cut = gzip.compress(b"c\nlonger\n", 0)[:-12]
    assert "gzip input is cut off" in shell.produce(cut, "--text", code=Exit.USAGE)
    assert shell.stored() == b"a>a,1|>b|>c|"


@pytest.mark.parametrize(("first", "options"), [(b"\n", CSV[2:]), (b"id\n", CSV)])
def test_a_line_that_is_too_large_to_send_is_not_parsed(shell, first, options):
    content = first + b'{"id": 1, "invalid": [' + b"{}," * (4 << 20)
    error = shell.produce(content, *options, code=Exit.FAILED)
    assert "the record in line 2 of the input has more than 10551296 bytes" in error


def test_null_marker_sends_tombstones(shell):
    shell.produce(b"a:NULL\nb:\nc:NULLS\n", *KEYED, "--null-marker", "NULL")
    shell.produce(b"d:\n", *KEYED, "--null-marker", "")
    shell.produce(b"-\n", "--key", "e", "--null-marker", "-")
    rows = map(json.loads, shell.consume(shell.topic, *ALL, "--format", "json").splitlines())
    stored = {row["key"]: row["value"] for row in rows}
    assert stored == {"a": None, "b": "", "c": "NULLS", "d": None, "e": None}


def test_record_without_a_key_for_a_compacted_topic_names_the_key_options(shell):
    with Admin(shell.address) as admin:
        admin.alter_topic(shell.topic, {"cleanup.policy": "compact"})
    error = shell.produce(b"a\n", code=Exit.REFUSED)
    assert "set keys with --key, --key-separator" in error
    assert "--skip" not in error


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (b"\n\xe4\n", ["--text"], "line 2 of the input is not valid UTF-8; give its encoding"),
        ("ab".encode("utf-16")[:-1], ["--text"], "not valid utf-16"),
        ("a\n".encode("utf-16-le"), [], "--encoding utf-16-le"),
        (b'{"value": "v", "timestamp": 1700000000}', ["--format=json"], "--timestamp-format s"),
        (b'{"n": 1}', ["--key-field", "id"], "has no field 'id'; its fields are 'n'"),
        (b'{"id": null}', ["--key-field", "id"], "has null in the field 'id'"),
        (b'[\n{"id": 1}]', ["--key-field", "id"], "--format document"),
        (b"id,n\n", ["--key-field", "id"], "--format csv"),
        (b'{"id": 1, "value": "v"}', ["--format", "json"], "unknown field `id`"),
        (b'{"key": "k"}', ["--format", "json"], "`value` is missing"),
        (b"Orders\nid,n\n", CSV, "has no columns named 'id'"),
        (b"n,id\n1,5,a\n", CSV, "line 2 of the input has 3 columns"),
        (b"n,id\n1, \n", CSV, "has nothing in the column 'id'"),
        (b'{"id": ""}', CSV[2:], "has \"\" in the field 'id'"),
        (b"n,id,kg\n7,1", CSV, "line 2 of the input has 2 of 3 columns"),
        (b"n,id\nid,n\n7,x\n", CSV, "the columns in another order"),
        (b"Stock\nn;id\n", CSV[:2], "the first row has only one"),
        (b"Stock,\nn,id\n", CSV[:2], "the first row has only one"),
        (b'id,n\n7,"A" side\n', CSV, "--csv-no-quotes"),
        (b"id,\n1,2\n", [*CSV, "--format=csv"], "the header row names 1 column"),
        (b"id,\xe4\n1,2\n", [*CSV, "--format=csv"], "--encoding"),
        (b"a\n", ["--format=value", "--csv-as-json"], "applies only to CSV"),
        (b"a\n", [*CSV, "--csv-separator", "ab"], "must be one character"),
        (b"PK\x03\x04\n", CSV, "is a zip archive"),
        (b"\x1f\x8b\x08" + b"\xff" * 20, CSV, "gzip input is damaged"),
        (b'n,id\n"1,a\n2,b\n', CSV, "line 2 of the input is not valid CSV"),
        (b"id\n1\n", [*CSV, "--null-marker", ""], "cannot be combined with --key-separator"),
        (b"a\n", ["--skip", "2"], "the input has only 1 record"),
    ],
)
def test_invalid_input_is_named_and_not_sent(shell, content, options, message):
    assert message in shell.produce(content, *options, code=Exit.USAGE)
    assert shell.stored() == b""


def test_resuming_as_advised_stores_each_record_once(shell, unchecked):
    content = b"id,n\na,1\n\n,2\nc,3\n,4\ne,5\n"
    assert shell.produce(content, *CSV, code=Exit.USAGE).endswith("--skip 1\n")
    content = content.replace(b",2", b"b,2")
    assert shell.produce(content, *CSV, "--skip", "1", code=Exit.USAGE).endswith("--skip 3\n")
    shell.produce(content, *CSV, "--skip", "4")  # one more, to leave out the invalid row
    assert shell.stored() == b"a>a,1|b>b,2|c>c,3|e>e,5|"


@pytest.fixture
def hourly(shell):
    """Two topics with records from 9.5 to 0.5 hours ago. Each value is its age in whole hours."""
    topics, now_ms = (shell.new_topic(3), shell.topic), int(time.time() * 1000)
    with BatchProducer(shell.address) as producer:
        for age in reversed(range(10)):
            topic, partition = (topics[1], 0) if age == 1 else (topics[0], age % 2)
            stamp = now_ms - age * 3_600_000 - 1_800_000
            producer.send(topic, str(age), partition=partition, timestamp_ms=stamp)
    return topics


@pytest.mark.parametrize(
    ("options", "ages"),
    [
        (("--since", "-3h", "--until-end"), "012"),
        (("--since", "-5h", "--until", "-2h"), "234"),
        (("--until", "-8h"), "89"),
        (("--since", "-2h", "--until", "+300ms"), "01"),
        (("--since", "now", "--until-end"), ""),
        (("--until-end",), "0123456789"),
        (("--last", "3", "--until-end"), "012"),
        (("--last", "4", "--max-records", "4"), "0123"),
        (("--last", "2", "--until", "-4h"), "45"),
        (("--last", "99", "--until-end"), "0123456789"),
        (("--group", "g", "--until-end"), "0123456789"),
    ],
)
def test_ranges_of_several_topics(shell, hourly, options, ages):
    assert "".join(sorted(shell.consume(*hourly, *options).decode().split())) == ages


def test_printed_time_selects_its_record(shell, hourly):
    one = (hourly[0], "--partition", "0", "--until-end")
    printed = shell.consume(*one, "--last", "2", "--template", "{time}").decode().split()
    row = shell.consume(*one, "--since", printed[0], "--until", printed[1], "--format", "json")
    assert json.loads(row)["value"] == "2"


@pytest.mark.parametrize("rows", [1, 3])
def test_row_names_without_a_header_cell_are_refused_for_that_reason(shell, rows):
    table = b'"price"\t"kind"\n' + b"".join(b'"%d"\t310\t"Flat"\n' % n for n in range(rows))
    assert "row names" in shell.produce(table, "--format", "csv", code=Exit.USAGE)
    assert shell.stored() == b""
    shell.produce(b'""\t' + table, "--format", "csv")
    assert shell.stored().count(b'"price":"310"') == rows
