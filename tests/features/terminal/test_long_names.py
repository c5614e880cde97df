"""No table cuts a number or a name at 80 columns, even if names have 60 characters."""

import ast

import pytest
from rich.cells import cell_len

from ringlog.client import BatchProducer
from ringlog.tools.cli.terminal import layout
from tests.features.terminal.conftest import fail_records
from tests.fixtures.terminals import in_terminal
from tests.repo.source_tree import ROOT, files

TOPIC, GROUP, OTHER = (f"{name}-".ljust(59, "x") + "1" for name in ("topic", "group", "other"))
DLQ = f"{TOPIC}.{GROUP}.dlq"


def headings():
    """Yield the column names that the commands pass to `print_table`."""
    for name in files():
        if name.startswith("tools/cli/") and name.endswith(".py"):
            for node in ast.walk(ast.parse((ROOT / name).read_text(encoding="utf-8"))):
                if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("print_table"):
                    texts = [one for one in ast.walk(node.args[0]) if isinstance(one, ast.Constant)]
                    if columns := [one.value for one in texts if isinstance(one.value, str)]:
                        yield columns


def test_the_columns_of_every_table_keep_each_cell_whole(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    tables = list(headings())
    assert len(tables) > 30
    for columns in tables:
        numbers = [str(9_000_000_000_000 + place) for place in range(len(columns))]
        for long in range(1 << len(columns)):  # each choice of the columns that hold names
            row = [one.rjust(60, "x") if long >> n & 1 else one for n, one in enumerate(numbers)]
            lines = layout.table_lines(columns, [["7"] * len(columns), row])
            words = [word.rstrip(":") for line in lines for word in line.split()]
            assert set(row) <= set(words), lines
            assert words.count("7") == len(columns)
            assert max(map(cell_len, lines)) <= 80, lines


@pytest.fixture
def long_names(shop, broker):
    shop.create_topic(TOPIC)
    with BatchProducer(broker.address) as producer:
        producer.send_many(TOPIC, [b"x"] * 12_345)
        producer.schedule(TOPIC, b"later", delay_ms=3_600_000, key=OTHER).result()
    shop.reset_group(GROUP, TOPIC, {0: 12_340}, create=True)
    fail_records(broker.address, TOPIC, GROUP, lambda _: "no stock")
    shop.reset_group(OTHER, TOPIC, "earliest", create=True)


@pytest.mark.usefixtures("long_names")
def test_the_commands_show_whole_names_and_numbers(broker):
    def screen(line, columns=80):
        shown = in_terminal(*line.split(), "-b", broker.address, columns=columns)
        assert shown.code == 0, shown.text
        return shown

    for line, expected in {
        "top --once --interval 0.5": {TOPIC, GROUP, OTHER, "12,345"},
        "topic list": {TOPIC, DLQ, "12345"},
        f"topic describe {TOPIC}": {"12345"},
        "group list": {TOPIC, GROUP, OTHER, "12345"},
        f"group describe {OTHER}": {f"{TOPIC}-0", "12345"},
        f"group reset {GROUP} {TOPIC} --to earliest --dry-run": {"12345"},
        "dlq list": {TOPIC, GROUP, DLQ},
        f"dlq show {TOPIC} {GROUP}": {"0@12344"},
        f"scheduled list {TOPIC}": {OTHER},
    }.items():
        shown = screen(line)
        assert expected <= set(shown.text.split()), shown.text
        # Only a single word, which the terminal wraps, may be wider than the screen.
        assert [one for one in shown.lines if cell_len(one) > 80 and len(one.split()) > 1] == []
    assert ["orders.billing.dlq", "orders", "billing", "3", "3"] in screen("dlq list").rows
    assert screen("top --once --interval 0.5", columns=40).text.split().count("12,345") == 3
