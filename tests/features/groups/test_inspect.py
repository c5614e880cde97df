"""`inspect_group` and `ringlog group inspect` show what each member is doing, and why."""

import asyncio
import json
import logging
import os
import platform
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from ringlog.client import Admin, AsyncAdmin, BatchProducer, Consumer, InvalidArgument, UnknownGroup
from ringlog.client.group import reports
from ringlog.tools.cli import main
from tests.fixtures.clients import read
from tests.fixtures.processes import command, environment
from tests.fixtures.terminals import Terminal
from tests.fixtures.waiting import until


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("jobs", 1)
        yield client


def send(broker, keys):
    with BatchProducer(broker.address) as producer:
        for key in keys:
            producer.send("jobs", b"x", key=key)


def consumer_of(broker, **settings):
    return Consumer("jobs", group_id="docs", bootstrap_servers=broker.address, **settings)


@contextmanager
def trouble(broker, **settings):
    """Run a group in which the key `hangs` hangs, `down...` has an outage, and `bad` fails."""
    stop = threading.Event()

    def handle(record):
        if record.key == b"hangs":
            stop.wait()
        elif record.key.startswith(b"down"):
            raise ConnectionRefusedError("the tenant is down")
        elif record.key.startswith(b"bad"):
            consumer.nack(record, reason="no <title>\x1b[2J", delay_ms=600_000)

    with consumer_of(broker, **settings) as consumer:
        worker = threading.Thread(target=consumer.run, args=(handle,), kwargs={"concurrency": 4})
        worker.start()
        try:
            yield
        finally:
            stop.set()
            consumer.close()
            worker.join()


def inspection_with(admin, counts, **options):
    def matching():
        found = admin.inspect_group("docs", **options)
        return found if (found.running, found.waiting, found.retrying) == counts else None

    return until(matching, lambda: admin.inspect_group("docs"))


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_it_lists_the_running_waiting_and_retrying_records(broker, admin, mode):
    with trouble(broker, group_mode=mode):
        send(broker, [b"ok", b"hangs"])
        inspection_with(admin, (1, 0, 0))
        send(broker, [b"down", b"ok", b"bad"])
        found = inspection_with(admin, (1, 1, 1))
        group = admin.describe_group("docs")
    (member,) = found.members
    assert (member.host, member.pid, member.no_answer) == (platform.node(), os.getpid(), "")
    assert (group.members[0].host, group.members[0].pid) == (platform.node(), os.getpid())
    assert group.partitions[0].retrying == 2

    running, *failed = found.records
    assert (running.offset, running.key, running.state, running.attempt) == (
        1,
        b"hangs",
        "running",
        1,
    )
    assert (running.error, running.next_try_seconds) == ("", -1)
    waiting, retrying = sorted(failed, key=lambda record: record.offset)
    assert (waiting.offset, waiting.key, waiting.state, waiting.attempt) == (
        2,
        b"down",
        "waiting",
        1,
    )
    assert "the tenant is down" in waiting.error
    assert (retrying.offset, retrying.key, retrying.state, retrying.attempt) == (
        4,
        b"bad",
        "retrying",
        2,
    )
    assert 500 < retrying.next_try_seconds <= 600
    ages = [record.age_seconds for record in found.records]
    assert ages == sorted(ages, reverse=True)
    assert min(ages) >= 0
    assert {record.member_id for record in found.records} == {member.member_id}
    assert found.left_out == 0


def test_the_limit_counts_what_it_leaves_out_and_hides_no_call(broker, admin):
    with trouble(broker):
        keys = [key for number in range(150) for key in (b"bad-%d" % number, b"ok")]
        send(broker, keys)
        inspection_with(admin, (0, 0, 150))
        send(broker, [b"hangs"])
        found = inspection_with(admin, (1, 0, 150), limit=100)
    assert (len(found.records), found.left_out) == (100, 51)
    assert found.records[-1].key == b"hangs"
    assert all(record.key == keys[record.offset] for record in found.records[:-1])

    # Without members, the coordinator still knows the failed records.
    found = admin.inspect_group("docs", limit=3)
    assert [(one.key, one.age_seconds) for one in found.records] == [
        (b"bad-%d" % number, -1) for number in range(3)
    ]


def test_a_loop_shows_what_it_has_not_answered(broker, admin):
    send(broker, [b"a", b"b", b"c"])
    with consumer_of(broker) as consumer:
        records = until(lambda: consumer.poll(1))
        records = [*records, *read(consumer, 3 - len(records))]
        consumer.ack(records[0])
        (held,) = inspection_with(admin, (1, 0, 0)).records
    assert (held.key, held.records) == (b"b", 2)


def test_a_member_reports_only_when_someone_looks(broker, admin, monkeypatch):
    made = []
    make = reports.member_report
    monkeypatch.setattr(reports, "member_report", lambda *given: made.append(1) or make(*given))
    send(broker, [b"a"])
    with consumer_of(broker) as consumer:
        consumer.commit(read(consumer, 1))
        admin.describe_group("docs")
        assert not made
        assert admin.inspect_group("docs").records == ()
        assert made


@pytest.mark.cluster
def test_a_frozen_member_is_named(broker, admin, capsys):
    program = (
        "import sys; from ringlog.client import Consumer\n"
        "Consumer('jobs', group_id='docs', bootstrap_servers=sys.argv[1]).run(print)"
    )
    with subprocess.Popen([sys.executable, "-c", program, broker.address]) as process:
        try:
            until(lambda: admin.list_groups() and admin.describe_group("docs").members)
            process.send_signal(signal.SIGSTOP)
            until(lambda: admin.inspect_group("docs").members[0].no_answer)
            assert main(["group", "inspect", "docs", "-b", broker.address]) == 0
        finally:
            process.kill()
    warning = " ".join(capsys.readouterr().err.split())
    assert f"pid {process.pid}) are missing: it has not answered" in warning


def test_a_member_of_an_earlier_release_is_named(broker, admin, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.wiring.os", type("os", (), {"getpid": int}))
    with consumer_of(broker):
        (member,) = admin.inspect_group("docs").members
    assert "a release before 1.0.0" in member.no_answer


def test_a_watch_names_a_missing_member_although_the_records_fill_the_terminal(
    broker, admin, monkeypatch
):
    monkeypatch.setattr("ringlog.client.consumer.wiring.os", type("os", (), {"getpid": int}))
    send(broker, [b"%d" % number for number in range(30)])
    watch = command("group", "inspect", "docs", "--watch", "60", "-b", broker.address)
    shell = environment(TERM="xterm", COLUMNS="200", LINES="24")
    with consumer_of(broker) as consumer, Terminal(200) as terminal:
        for record in read(consumer, 30):
            consumer.nack(record, delay_ms=600_000)
        inspection_with(admin, (0, 0, 30))
        with subprocess.Popen(watch, stdout=terminal.device, env=shell) as process:
            try:
                until(lambda: "jobs-0" in terminal.read(), terminal.read)
                assert "are missing: it runs a release before 1.0.0" in terminal.read()
            finally:
                process.kill()


def test_the_command_prints_keys_and_errors_as_text(broker, admin, capsys):
    with trouble(broker):
        send(broker, [b"bad\x1b[31m\xff", b"hangs"])
        inspection_with(admin, (1, 0, 1))
        assert main(["group", "inspect", "docs", "-b", broker.address]) == 0
        table = capsys.readouterr().out
        assert (
            main(["group", "inspect", "docs", "--json", "--limit", "1", "-b", broker.address]) == 0
        )
        document = json.loads(capsys.readouterr().out)
    assert "\x1b" not in table
    for text in (
        "docs: 1 running, 0 waiting, 1 retrying",
        r"bad\x1b[31m\xff",
        r"no <title>\x1b[2J",
        f"{platform.node()} pid {os.getpid()}",
        "in 10m",
    ):
        assert text in table
    assert ([one["key"] for one in document["records"]], document["left_out"]) == (["hangs"], 1)


def test_a_member_logs_its_id_and_its_partitions(broker, admin, caplog):
    caplog.set_level(logging.INFO, "ringlog.client")
    with consumer_of(broker) as consumer:
        until(lambda: consumer.poll(0.05) or consumer.assignment)
        (member,) = admin.describe_group("docs").members
    for text in ("joined as member {}", "member {} was assigned jobs-0", "{} has left"):
        until(lambda text=text: text.format(member.member_id) in caplog.text, lambda: caplog.text)


def test_bad_arguments_are_refused(broker, admin):
    async def inspect():
        async with AsyncAdmin(broker.address) as client:
            await client.inspect_group("absent")

    with pytest.raises(UnknownGroup):
        asyncio.run(inspect())
    with pytest.raises(InvalidArgument, match="limit"):
        admin.inspect_group("docs", limit=1_001)
