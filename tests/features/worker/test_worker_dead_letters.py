"""A worker reads dead-letter topics without an option."""

import pytest

from ringlog.client import Admin, Consumer, RejectRecord
from tests.features.worker.test_worker import address, logged, shop  # noqa: F401 fixtures
from tests.fixtures.waiting import WAIT_TIMEOUT_S

# ruff: noqa: F811 the fixtures are imported

REPLIES = """
def report(number: int): note("reported", number)
async def report_async(number: int): report(number)
"""


@pytest.fixture
def source(shop):
    """The name of a topic and of its group, whose two dead letters the shop's worker reads."""

    def refuse(_record):
        raise RejectRecord("empty")

    with (shop.folder / "shop.py").open("a") as module:
        module.write(REPLIES)
    shop.send("no number", 7)
    name = shop.name
    with Consumer(name, group_id=name, bootstrap_servers=shop.address) as consumer:
        consumer.run(refuse, until_end=True)
    shop.name = f"{name}.{name}.dlq"
    return name


@pytest.mark.parametrize("function", ["report", "report_async"])
def test_a_worker_reads_a_dead_letter_topic_and_starts_again(shop, source, function):
    for _ in range(2):
        with shop.worker(function, "--until-end", "--group", f"{source}-failures") as process:
            assert process.wait(WAIT_TIMEOUT_S) == 0, process.stderr.read()
    assert shop.lines("reported") == ["7"]


@pytest.mark.parametrize("reader", ["worker", "group"])
def test_no_other_topic_loses_its_dead_letters(shop, source, reader):
    other = ("--topic", source, "--group", "both") if reader == "worker" else ("--group", source)
    with shop.worker("report", *other) as process:
        logged(process, f"cannot read both a dead-letter topic and '{source}'")
        assert process.wait(WAIT_TIMEOUT_S) != 0
    with Admin(shop.address) as admin:
        assert admin.describe_group(source).settings["dead_letter_topic"] == "auto"
