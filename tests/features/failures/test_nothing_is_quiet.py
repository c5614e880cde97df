"""Work that is lost, repeated or left undone is reported, and is reported once."""

import asyncio
import re
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from tests.fixtures.consumer_group import GROUP, TOPIC, broker_with_topic, member
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import command, environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.mark.parametrize("words", [["produce"], ["scheduled", "add"]], ids=" ".join)
def test_a_command_reports_an_undelivered_record_once(tmp_path, capfd, words):
    (tmp_path / "line").write_text("x\n")
    rest = [str(tmp_path / "line")] if words == ["produce"] else ["x", "--at", "+1h"]
    with LocalBroker(keys=True) as broker:
        broker.create_topic("t")
        assert (
            main(
                [
                    "scheduled",
                    "prepare",
                    "t",
                    "-b",
                    broker.address,
                    "--credentials",
                    str(broker.credentials),
                ]
            )
            == 0
        )
        key = broker.add_user("reader", "read", topic="t")
        assert main([*words, "t", *rest, "-b", broker.address, "--credentials", str(key)]) != 0
    report = capfd.readouterr().err
    assert "reader" in report
    assert "failed to deliver" not in report


def test_a_run_tells_whether_it_reached_the_end(tmp_path):
    with broker_with_topic(tmp_path, records=20) as address:
        with member(address) as stopped:
            assert stopped.run(lambda _: stopped.close(), until_end=True) is None
        assert not stopped.reached_end
        with member(address) as consumer:
            consumer.run_batches(len, until_end=True)
        assert consumer.reached_end


def test_a_programs_redrive_names_the_other_groups(tmp_path, caplog):
    def warnings_of(call, *arguments, **options):
        caplog.clear()
        call(TOPIC, GROUP, *arguments, **options)
        return [one.getMessage() for one in caplog.records if one.name == "ringlog.client.redrive"]

    with broker_with_topic(tmp_path, records=4) as address, Admin(address) as admin:
        for group_id in (GROUP, "mailer"):
            with member(address, group_id=group_id) as consumer:
                consumer.run(consumer.reject, until_end=True)
        until(lambda: admin.count_dead_letters(TOPIC, GROUP) == 4)
        to_all = {"only_this_group": False}
        text = (
            "redrive for group billing: other groups that read orders {} receive these records "
            "again: mailer"
        )
        assert warnings_of(admin.redrive, dry_run=True, **to_all) == [text.format("would")]
        assert warnings_of(admin.resend_dead_letter, 0, 0, b"x", **to_all) == [text.format("will")]
        assert not warnings_of(admin.resend_dead_letter, 0, 1, b"x")
        assert not warnings_of(admin.discard_dead_letters, match=lambda one: one.offset == 2)
        assert warnings_of(admin.redrive, **to_all) == [text.format("will")]
        assert not warnings_of(admin.redrive, **to_all)


def test_a_cancelled_wait_leaves_later_jobs_to_other_members(tmp_path):
    async def listen(consumer):
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await consumer.poll(60)

    async def work(address):
        settings = {"bootstrap_servers": address, "group_id": GROUP, "group_mode": "shared"}
        async with AsyncConsumer(TOPIC, **settings) as consumer:
            await listen(consumer)
            # An application that seems to poll rarely without waiting keeps its leases for long.
            consumer._group.core.backlog._inactive_after_ms = 3_600_000
            await listen(consumer)
            with BatchProducer(address) as producer:
                producer.send(TOPIC, b"job")
            async with AsyncConsumer(TOPIC, **settings) as other:
                return await other.poll(WAIT_TIMEOUT_S)

    with broker_with_topic(tmp_path) as address:
        assert [one.value for one in asyncio.run(work(address))] == [b"job"]


@pytest.mark.parametrize(
    ("page", "name", "source", "target"),
    [
        ("reference/outputs", "print_labels", "parcels", "labels"),
        ("guides/workers", "invoices", "orders", "invoices"),
    ],
)
def test_the_guides_handlers_that_send_lose_nothing_on_a_full_disk(
    tmp_path, page, name, source, target
):
    guide = (ROOT / f"docs/{page}.md").read_text()
    program = re.search(rf"# {name}\.py\n(.*?)```", guide, re.DOTALL)[1]
    (tmp_path / f"{name}.py").write_text(program)
    words = [sys.executable, f"{name}.py"]
    if page == "guides/workers":
        words = command(*re.search(r"\$ ringlog (worker invoices:.*) 2>", guide)[1].split())
    data = tmp_path / "data"
    log = tmp_path / "log"

    def start(broker):
        shell = environment(RINGLOG_BOOTSTRAP_SERVERS=broker.address)
        with log.open("w") as file:
            return subprocess.Popen(words, cwd=tmp_path, env=shell, stderr=file)

    with LocalBroker(directory=data) as broker:
        broker.create_topic(source)
        broker.create_topic(target)
        assert start(broker).wait(WAIT_TIMEOUT_S) == 0  # which creates the group
        broker.produce(source, *({"item": str(one), "total": one} for one in range(1000)))
    with LocalBroker(directory=data, disk_reserve_bytes=2**40) as broker:
        with start(broker) as process:
            try:
                until(lambda: "not stored yet" in log.read_text(), log.read_text)
            finally:
                process.send_signal(signal.SIGINT)
        with Admin(broker.address) as admin:
            assert admin.describe_group(target).lag == 1000
    with LocalBroker(directory=data) as broker:
        assert start(broker).wait(WAIT_TIMEOUT_S) == 0
        assert len({one.value for one in broker.records(target)}) == 1000
