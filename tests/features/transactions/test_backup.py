"""A backup holds each transaction whole or not at all, and what is behind an open one."""

import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from copy import copy

import pytest

from ringlog.broker.backup import cuts
from ringlog.broker.backup.source import Source
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import Busy
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.groups import coordinator_partition
from tests.features.backup.conftest import Site, contents
from tests.features.backup.workloads import Transfers, between_reads, next_checkpoint, values
from tests.features.kafka.wire import KafkaBroker
from tests.features.transactions.kafka_writer import KAFKA, Writer
from tests.features.transactions.raw import RawProducer, WireProducer, call
from tests.fixtures import gaps
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def site(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.agent.PAUSE_S", 0.02)
    return Site(tmp_path, capfd)


def restored(site, name):
    """Restore the newest checkpoint, and return the values of `t` and the group's offset."""
    with site.target(name) as target, Admin(target.address) as admin:
        site.run("restore", "--from", site.url, "--target", target.address, "--offset-gap", 0)
        offsets = [row.committed for row in admin.describe_group("billing").partitions]
        return [row[4] for row in contents(target)[0]], offsets


def test_records_behind_an_open_transaction_are_copied_or_count_as_lag(site, monkeypatch):
    fetch = Source.fetch

    def only_stable(*arguments, uncommitted=False):
        if uncommitted:
            raise Busy("not now")
        return fetch(*arguments)

    with site.source(**KAFKA) as source, Admin(source.address) as admin:
        make_topic(source.address, "input", 5)
        make_topic(source.address, "t")
        writer = Writer(source).abort(b"x").commit(b"a", offsets=("billing", "input", 1))
        slow = Writer(source, "slow").open(b"slow")
        writer.abort(b"y").commit(b"b", offsets=("billing", "input", 2)).open(b"c")
        fill(source.address, "t", 1)
        first = site.now(source)
        assert restored(site, "early") == ([b"a", b"b", b"0"], [2])
        assert site.run("backup", "verify", "-b", source.address)[0] == 0

        with monkeypatch.context() as patch:
            patch.setattr(Source, "fetch", only_stable)
            writer.commit(offsets=("billing", "input", 3))
            status = next_checkpoint(source.address)
            assert "t-0 has records that wait behind an open transaction" in status.problems[0]
            assert status.complete_ms == first["complete_ms"]
            assert restored(site, "behind") == ([b"a", b"b", b"0"], [2])

        slow.commit()
        until(lambda: not admin.list_transactions())
        site.now(source)
        assert restored(site, "late") == ([b"a", b"slow", b"b", b"c", b"0"], [3])
        with site.target("early") as early:  # appending to it would leave out two transactions
            site.restore(early, code=3)


def test_a_commit_waits_for_the_end_of_a_pause(site):
    with site.source() as source, source.client() as client, source.client() as other:
        site.now(source)
        make_topic(source.address, "t")
        producer = RawProducer(client)
        producer.send(b"a")

        def pause(token, duration_ms):
            request = tx.PauseCommitsRequest(coordinator_partition("id"), token, duration_ms)
            return call(other, request).has_held

        with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as pool:
            patch.setattr(tx, "MAX_PAUSE_MS", 30_000)
            assert pause(1, 30_000)
            commit = pool.submit(producer.end, True)
            assert not pause(2, 0)
            assert not wait([commit], 0.3).done
            assert pause(1, 0)
            assert commit.result()
            assert not pause(1, 30_000)


def test_a_checkpoint_whose_pause_ran_out_is_not_complete(site, monkeypatch):
    monkeypatch.setattr(cuts, "MAX_PAUSE_MS", 1)
    with site.source() as source:
        load = Transfers(source.address)
        load.work(source.address)
        with between_reads(lambda: load.work(source.address), ["groups"], in_pauses=True):
            status = next_checkpoint(source.address)
    assert "ended too early" in status.problems[0]
    with site.restored(status) as target:
        load.check(target.address, is_complete=False)


def test_a_checkpoint_with_half_of_the_markers_is_not_complete(site, monkeypatch):
    write_marker = Leaders.write_marker

    async def not_for_credits(leaders, request):
        if request.participant.name == "credits":
            raise Busy("not now")
        await write_marker(leaders, request)

    monkeypatch.setattr(cuts, "MAX_PAUSE_MS", 50)
    monkeypatch.setattr(Leaders, "write_marker", not_for_credits)
    with site.source() as source, source.client() as client:
        producer = RawProducer(client)
        for name in ("debits", "credits"):
            producer.send(b"1", topic=make_topic(source.address, name))
        call(client, tx.EndTransactionRequest("id", *producer.producer, True))
        assert "'id' is still committing" in next_checkpoint(source.address).problems[0]


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("earlier", [[], ["a"]])
def test_a_commit_after_the_cut_stays_out_of_a_complete_checkpoint(site, is_compacted, earlier):
    with site.source() as source, source.client() as client, Admin(source.address) as admin:
        admin.create_topic("t", config={"cleanup.policy": "compact"})
        make_topic(source.address, "u")
        first = site.now(source)["checkpoint"]
        gaps.write(source.address, earlier)
        producer = RawProducer(client)
        producer.send(b"half")

        def finish():
            if producer.sequences:
                producer.run(b"half", topic="u")
                gaps.write(source.address, ["a"])
                if is_compacted:
                    admin.compact_topic("t")

        with between_reads(finish, ["fetch"]):
            site.now(source)
    complete = next(one for one in site.checkpoints()[first:] if not one.problems)
    with site.restored(complete) as target:
        assert [b"half" in values(target.address, name) for name in "tu"] == [is_compacted] * 2


def test_a_replaced_log_is_copied_again_although_the_copy_ends_in_a_gap(site):
    data = site.folder / "source/data"
    with site.source(**KAFKA) as source:
        make_topic(source.address, "t")
        site.now(source)
    shutil.copytree(data, site.folder / "saved")
    for written in ([b"a"], [b"b", b"c"]):
        shutil.copy(data / "backup.json", site.folder / "saved")  # only the log goes back
        shutil.rmtree(data)
        shutil.copytree(site.folder / "saved", data)
        with site.source(**KAFKA) as source, Admin(source.address) as admin:
            writer = Writer(source)
            for value in written:
                writer.commit(value, offsets=("billing", "t", 0))
            until(lambda admin=admin: not admin.list_transactions())
            site.now(source)
    assert restored(site, "target")[0] == [b"b", b"c"]


def test_with_keys_the_backup_sees_the_transactions_and_pauses_commits(site):
    paused = []
    with site.source(SecuredBroker) as source, source.admin() as admin:
        admin.create_topic("t")
        settings = {"transactional_id": "id", "credentials": source.admin_key}
        with BatchProducer(source.address, **settings) as producer:
            with producer.transaction() as first:
                first.send("t", b"committed")
            with (
                producer.transaction() as second,
                between_reads(lambda: paused.append(True), in_pauses=True),
            ):
                second.send("t", b"open").result()
                at = site.now(source, "--credentials", source.admin_key)["time_ms"]
    assert paused
    with site.target() as target:
        site.restore(target, "--at", at, "--insecure")
        assert values(target.address, "t") == [b"committed"]


def test_a_commit_that_waited_in_a_pause_does_not_end_the_next_transaction(tmp_path, monkeypatch):
    monkeypatch.setattr(tx, "MAX_PAUSE_MS", 30_000)
    number = coordinator_partition("id")
    with (
        KafkaBroker(tmp_path) as broker,
        broker.client() as client,
        broker.wire() as old,
        ThreadPoolExecutor() as pool,
    ):
        make_topic(broker.address, "t")
        producer = WireProducer(old)
        assert producer.add("t") == [0]
        call(client, tx.PauseCommitsRequest(number, 1, 30_000))
        commit = pool.submit(copy(producer).end, True)
        assert not wait([commit], 0.3).done
        with broker.wire() as producer.wire:
            assert producer.end(False) == 0
            until(lambda: producer.add("t") == [0])
            call(client, tx.PauseCommitsRequest(number, 1, 0))
            assert commit.result() != 0
            assert producer.describe().transaction_state == "Ongoing"


def test_a_restore_says_that_a_standby_may_hold_part_of_a_transaction(site):
    with Pair(site.folder, object_store=site.url) as pair, site.target() as target:
        make_topic(pair.first.address, "t", 1)
        pair.copy("t")
        for one in (pair.first, pair.second):
            options = ("--cluster", site.now(one)["cluster_id"], "--dry-run")
            plan = site.restore(target, *options, code=int(one is pair.second))
            assert ("may hold part of a transaction" in plan) == (one is pair.second)
