"""What a person sees in a terminal of 80 columns."""

import json
import re

import pytest
from rich.cells import cell_len

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.runtime.units import with_unit
from ringlog.tools.cli.terminal import layout
from tests.features.terminal.conftest import fail_records
from tests.fixtures.terminals import in_terminal
from tests.fixtures.waiting import until

OUTAGE = "OperationalError: connection to the server at port 5432 failed. " + "Is it up? " * 8
CONTROLS = "\x1b[31m\x1b[2J\r\x07\x9b1A\u202e"


@pytest.fixture
def screen(broker):
    """Run a command that must succeed and fit."""

    def run(line):
        shown = in_terminal(*line.split(), "-b", broker.address)
        assert shown.code == 0, shown.text
        assert [one for one in shown.lines if cell_len(one) > 80] == []
        return shown

    return run


def dead_letters(broker, count, reason_of, value=b'{"items": "' + b"x" * 200 + b'"}', **record):
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.create_topic("orders")
        for _ in range(count):
            producer.send("orders", value, **record)
    fail_records(broker.address, "orders", "billing", lambda one: reason_of(one.offset))


def test_dlq_show_counts_all_reasons_and_gives_each_letter_one_line(broker, screen):
    dead_letters(broker, 150, lambda offset: OUTAGE if offset < 140 else "card declined")
    shown = screen("dlq show orders billing")
    assert shown.lines[0] == "150 dead letters of orders in group billing"
    assert shown.text.count("OperationalError") == 1
    in_view = shown.rows[-23:]
    assert shown.rows[0] in in_view
    assert ["#1", "140", "140", "OperationalError:"] in [row[:4] for row in in_view]
    assert ["#2", "10", "10", "card", "declined"] in in_view
    assert re.findall(r"^0@(\d+) ", shown.text, re.MULTILINE) == [str(n) for n in range(100)]
    assert len(shown.lines) < 118
    short = screen("dlq show orders billing --max-records 5")
    assert short.rows[3][:2] == ["#1", "140"]
    assert len(short.lines) < 24


def test_many_long_reasons_stay_in_view_together(broker, screen):
    dead_letters(broker, 120, lambda offset: f"{chr(97 + offset % 12)} {OUTAGE}")
    shown = screen("dlq show orders billing")
    assert shown.lines[0] in shown.lines[-23:]


def test_a_redrives_warning_splits_no_groups_name(shop, screen):
    assert "mail;" in screen("dlq redrive orders billing --dry-run").text.split()


def test_reasons_that_differ_in_ids_are_counted_together(broker, screen):
    def reason_of(offset):
        return f"HTTP {404 + offset}" if offset < 2 else f"no order {offset} of 'c{offset}' in db1"

    dead_letters(broker, 30, reason_of)
    shown = screen("dlq show orders billing")
    assert [" ".join(row) for row in shown.rows[-5:-2]] == [
        "#1 28 28 no order * of * in db1",
        "#2 1 1 HTTP 404",
        "#3 1 1 HTTP 405",
    ]
    assert re.search(r"^0@17 .* #1 17 'c17' ", shown.text, re.MULTILINE)


def test_unrelated_reasons_stay_short(broker, screen):
    dead_letters(broker, 26, lambda offset: f"unknown {chr(97 + offset) * 90}")
    shown = screen("dlq show orders billing")
    assert ["18", "18", "18", "other", "reasons"] in shown.rows
    assert re.search(r"^0@25 .* unknown zzz", shown.text, re.MULTILINE)
    assert len(shown.lines) < 55


def test_a_record_cannot_control_the_terminal(broker, screen):
    text = f"日本語{CONTROLS}"
    dead_letters(broker, 1, lambda _: text, text, key=text, headers=[(text, text.encode())])
    for line in ("dlq show orders billing", "dlq show orders billing --record 0@0"):
        own_styles = r"\x1b\[[01]m|\r\n"
        rest = re.sub(own_styles, "", screen(line).raw)
        assert rest.isprintable()
        assert r"日本語\x1b[31m" in rest


def test_record_shows_the_whole_value_the_headers_and_the_traceback(broker, piped):
    value = "first\n" + "v" * 5000
    with Admin(broker.address) as admin:
        admin.create_topic("orders")
        with BatchProducer(broker.address) as producer:
            producer.send("orders", value, headers=[("trace", b"abc")])
        settings = {"group_id": "billing", "bootstrap_servers": broker.address, "max_attempts": 1}
        with Consumer("orders", pause_on_outage=False, **settings) as consumer:
            consumer.run(lambda record: {}["sku"], until_end=True)
        until(lambda: admin.count_dead_letters("orders", "billing") == 1)
    arguments = ("dlq", "show", "orders", "billing", "--record", "0@0", "-b", broker.address)
    for text in (in_terminal(*arguments).text, piped(*arguments).out):
        assert text.startswith("orders-0@0 in group billing: pending\n")
        assert f"\n  first\n  {'v' * 5000}\n" in text
        assert re.search(r"^header +trace: abc$", text, re.MULTILINE)
        assert "\n  Traceback (most recent call last):\n" in text


def test_match_and_record_search_beyond_the_shown_letters(shop, broker, piped):
    def offsets(*options):
        line = ("dlq", "show", "orders", "billing", "--json", "--max-records", 1, *options)
        code, out, err = piped(*line, "-b", broker.address)
        return code, [json.loads(one)["offset"] for one in out.splitlines()], err

    assert offsets("--match", "^card") == (0, [8], "")
    assert offsets("--record", "orders-0@9") == (0, [9], "")
    assert offsets("--match", "stock")[2].startswith("showing the oldest 1 of 2;")
    assert offsets("--match", "nothing") == (0, [], "")
    code, found, err = offsets("--record", "0@9", "--record", "0@1")
    assert (code, found) == (3, [9])
    assert err.startswith("not found: 0@1;")


def test_lists_show_records_lag_and_pending_dead_letters(shop, screen):
    shop.create_topic("t" * 70)
    shop.discard_dead_letters("orders", "billing", match=lambda letter: letter.offset == 8)
    topics = screen("topic list").rows
    assert topics[0] == ["topic", "partitions", "replicas", "records", "size"]
    assert topics[1][:4] == ["orders", "2", "1", "10"]
    assert ["t" * 70] in topics
    groups = screen("group list").rows
    assert ["billing", "empty", "ordered", "0", "0", "-", "2", "orders"] in groups
    (mail,) = (" ".join(row) for row in groups if row[0] == "mail")
    assert re.fullmatch(r"mail empty ordered 0 6 \d+s 0 orders", mail)


def test_describe_shows_the_state_first_and_only_changed_settings(shop, screen):
    topic = screen("topic describe orders")
    assert topic.lines[0] == "orders: online, 10 records, 2 partitions, replication factor 1"
    assert ["retention.ms", "1d"] in topic.rows
    assert "segment.bytes" not in topic.text
    assert ["segment.bytes", "32MiB", "yes"] in screen("topic describe orders --all").rows
    shop.alter_group("mail", ack_timeout_ms=120_000)
    group = screen("group describe mail")
    assert group.lines[0].startswith("mail: empty, 0 members, lag 6")
    assert ["ack_timeout_ms", "2m"] in group.rows
    assert "max_attempts" not in group.text
    assert "max_attempts" in screen("group describe mail --all").text


def test_doctor_gives_its_verdict_first_and_notes_a_missing_backup(broker, screen):
    shown = screen("doctor")
    assert re.fullmatch(r"no problems, \d notes?; \d+ checks passed", shown.lines[0])
    assert "note: backup" in shown.lines
    assert "clock" not in shown.text
    assert "clock" in in_terminal("doctor", "--all", "-b", broker.address).text


def test_an_unknown_topic_gets_a_similar_name_first(shop, broker):
    shown = in_terminal("topic", "describe", "Order", "-b", broker.address)
    assert shown.code == 3
    assert shown.lines[0] == "ringlog: did you mean 'orders' instead of 'Order'?"
    assert shown.lines[1].startswith("ringlog: topic 'Order' does not exist; ")
    assert "did you mean" not in in_terminal("topic", "delete", "mail", "-b", broker.address).text


def test_no_color_turns_styles_off(shop, broker):
    assert "\x1b" not in in_terminal("dlq", "list", "-b", broker.address, NO_COLOR="1").raw


@pytest.mark.parametrize("columns", [20, 40, 60, 80])
@pytest.mark.parametrize("name", ["orders", "o" * 19])
def test_a_table_fits_and_splits_no_word(columns, name, monkeypatch):
    monkeypatch.setenv("COLUMNS", str(columns))
    head = ("topic", "old offset", "member", "problem")
    row = (name, 1234567890123, "0123456789abcdef", "日本 the disk of this broker is nearly full")
    lines = layout.table_lines(head, [row, row])
    assert max(map(cell_len, lines)) <= columns
    words = " ".join(lines).split()
    assert all(words.count(word) == 2 for cell in row for word in str(cell).split())


def test_a_long_name_in_the_last_column_leaves_the_other_rows_on_one_line(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    head = ("group", "state", "mode", "members", "lag", "dead letters", "topics")
    dlq = "shop.orders.invoicing-europe.dlq"
    rows = [
        ("invoicing-europe.redrive", "empty", "exclusive", 0, 5000, 0, dlq),
        ("mail", "empty", "ordered", 0, 5000, 0, "shop.orders"),
    ]
    lines = layout.table_lines(head, rows)
    assert max(map(cell_len, lines)) <= 80
    assert [line.split() for line in lines[-3:]] == [
        list(map(str, rows[0][:-1])),
        [dlq],
        list(map(str, rows[1])),
    ]


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("retention.ms", "604800000", "7d"),
        ("retention.ms", "90001", "90001ms"),
        ("retention.ms", "-1", "-1 (unlimited)"),
        ("retention.bytes", "10000000000", "10GB"),
        ("local.retention.bytes", "-2", "-2"),
        ("max_attempts", 1000, "1000"),
    ],
)
def test_settings_have_exact_units(name, value, shown):
    assert with_unit(name, value) == shown
