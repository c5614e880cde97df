"""`ImportJob` stores each record of its parts once."""

import pyarrow as pa
import pytest

from ringlog.client import (
    Admin,
    BatchProducer,
    ImportJob,
    InvalidArgument,
    OutcomeUnknown,
    ProducerFenced,
    RinglogError,
    Transaction,
)


@pytest.fixture
def new_job(target, monkeypatch):
    monkeypatch.setattr("ringlog.client.jobs.import_job.STEP_RECORDS", 4)
    monkeypatch.setattr("ringlog.client.jobs.writer.COMMIT_INTERVAL_MS", 0)
    return lambda: ImportJob(target.topic, "backfill", target.address, value_serializer="json")


def test_an_unfinished_part_continues(target, new_job):
    def failing():
        yield from range(14)
        raise OSError

    with new_job() as job:
        assert job.send_table("monday", pa.table({"id": [7]}), key="id") == 1
        with pytest.raises(OSError):
            job.send_many("tuesday", failing())
    with new_job() as job:
        assert job.is_done("monday")
        assert not job.is_done("tuesday")
        assert job.send_many("monday", failing()) == 0
        for other in (range(20, 0, -1), range(2)):
            with pytest.raises(InvalidArgument, match="part 'tuesday' does not begin"):
                job.send_many("tuesday", other)
        assert job.send_many("tuesday", range(20)) == 12
        job.delete("monday")
        assert not job.is_done("monday")
        assert job.is_done("tuesday")
    assert target.values() == [{"id": 7}, *range(20)]


def test_an_unfinished_part_with_other_keys_is_refused(target, new_job):
    def failing():
        yield from range(14)
        raise OSError

    with new_job() as job:
        with pytest.raises(OSError):
            job.send_many("part", failing(), ["a"] * 20)
        with pytest.raises(InvalidArgument, match="does not begin"):
            job.send_many("part", range(20), ["b"] * 20)
    assert {record.key for record in target.records()} == {b"a"}


def test_records_keep_all_their_fields(target, new_job):
    with new_job() as job:
        job.send_many("part", [None], ["k"], {"h": "v"}, timestamps=[1_709_510_400_000])
    (one,) = target.records()
    assert (one.key, one.value, one.headers) == (b"k", None, (("h", b"v"),))
    assert one.timestamp == 1_709_510_400_000


def test_the_later_of_two_runs_fences_the_earlier(target, new_job):
    def overtaken():
        yield from range(10)
        assert second.send_many("part", range(20)) == 16
        yield from range(10, 20)

    with new_job() as first, new_job() as second:
        with pytest.raises(ProducerFenced, match="job 'backfill'"):
            first.send_many("part", overtaken())
        with pytest.raises(ProducerFenced):
            first.send_many("other", [1])
    assert target.values() == list(range(20))


@pytest.mark.parametrize("fault", ["answer is lost", "commit is lost", "broker aborts"])
def test_a_failed_transaction_is_repeated_only_if_it_did_not_commit(
    target, new_job, monkeypatch, fault
):
    end = Transaction.__exit__

    def fail_once(tx, *_):
        monkeypatch.setattr(Transaction, "__exit__", end)
        error = OutcomeUnknown("no answer")
        if fault == "broker aborts":
            tx._producer.flush()
            admin.abort_transaction(f"{target.topic}.ringlog-jobs.backfill")
        end(tx, None, error if fault == "commit is lost" else None, None)
        raise error

    with new_job() as job, Admin(target.address) as admin:
        assert not job.is_done("part")
        monkeypatch.setattr(Transaction, "__exit__", fail_once)
        assert job.send_many("part", range(10)) == 10
    assert target.values() == list(range(10))


def test_positions_that_this_run_did_not_write_fence_it(target, new_job, monkeypatch):
    end = Transaction.__exit__

    def fail_beside_another_writer(tx, *_):
        monkeypatch.setattr(Transaction, "__exit__", end)
        error = OutcomeUnknown("no answer")
        end(tx, None, error, None)
        other.send(f"{target.topic}.ringlog-jobs", b"{}", "backfill/other").result()
        raise error

    with new_job() as job, BatchProducer(target.address) as other:
        assert not job.is_done("part")
        monkeypatch.setattr(Transaction, "__exit__", fail_beside_another_writer)
        with pytest.raises(ProducerFenced):
            job.send_many("part", range(10))
    assert target.values() == []


def test_no_transaction_is_open_while_the_source_is_read(target, new_job):
    def states():
        for _ in range(12):
            yield [one.state for one in admin.list_transactions()]

    with new_job() as job, Admin(target.address) as admin:
        assert job.send_many("part", states()) == 12
    assert not any("open" in one for one in target.values())


def test_a_topic_without_transactions_is_refused(target):
    target.run("topic", "create", "volatile", "--config", "storage=memory")
    with (
        ImportJob("volatile", "backfill", target.address) as job,
        pytest.raises(RinglogError, match="storage=wal"),
    ):
        job.send_many("part", ["1"])


def test_invalid_names(new_job):
    with pytest.raises(InvalidArgument, match="invalid job name"):
        ImportJob("t", "a/b")
    with new_job() as job, pytest.raises(InvalidArgument, match="invalid part name"):
        job.is_done(7)
