"""A forced promotion leaves a gap, so that no new record gets the offset of an uncopied record."""

from datetime import UTC, datetime, timedelta

import pytest

from ringlog.client import BatchProducer, Consumer, errors
from ringlog.client.protocol.offset_gaps import MIN_GAP
from ringlog.services.mirror import promotion
from ringlog.tools.cli import main
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until


@pytest.fixture
def pair(tmp_path, either_registry):
    """Both sites have offsets 0 to 9, and only the first has 10 to 14."""
    with Pair(tmp_path, either_registry) as sites:
        make_topic(sites.first.address, "t", 10)
        for group_id, count in (("behind", 4), ("done", 10)):
            with consumer_of(sites.first.address, "t", group_id=group_id) as consumer:
                for record in read(consumer, 10)[:count]:
                    consumer.ack(record)
        with sites.mirror():
            sites.wait_for_copy("t")
            until(lambda: sites.second.committed("done") == {("t", 0): 10})
            until(lambda: sites.second.committed("behind") == {("t", 0): 4})
        fill(sites.first.address, "t", 5)
        yield sites


def offsets_from(site, offset):
    with Consumer(bootstrap_servers=site.address) as consumer:
        return [record.offset for record in consumer.replay("t", {0: offset})]


def gaps_of(site):
    return site.admin.describe_topic("t").partitions[0].gaps


def test_a_stored_offset_skips_no_new_record_and_lag_leaves_the_gap_out(pair):
    pair.lose_first()
    assert pair.second.admin.describe_group("done").lag == 0
    fill(pair.second.address, "t", 8)
    new = offsets_from(pair.second, 15)
    assert len(new) == 8
    assert new[0] >= MIN_GAP
    assert pair.second.admin.describe_group("behind").lag == 14
    with Consumer(bootstrap_servers=pair.second.address) as consumer:
        for bounds in ((), (0, 2**42)):
            whole = [one.offset for one in consumer.replay("t", *bounds, require_complete=False)]
            assert whole == [*range(len(whole) - 8), *new]

    pair.first.start()
    with pair.mirror():
        until(lambda: pair.first.ends("t") == [new[-1] + 1])
    assert pair.first.records("t") == pair.second.records("t")
    assert [row[1] for row in pair.first.records("t.unmirrored.2")] == [10, 11, 12, 13, 14]
    assert pair.promote(pair.first).is_drained
    assert gaps_of(pair.first) == ((10, new[0]),)


def test_the_progress_of_an_export_leaves_the_gap_out(pair, tmp_path, monkeypatch, capsys):
    pair.lose_first()
    fill(pair.second.address, "t", 8)
    monkeypatch.setattr("ringlog.tools.cli.records.export.PROGRESS_LINE_S", 0)
    assert main(["export", "t", str(tmp_path / "t.jsonl"), "--raw", "-b", pair.second.address]) == 0
    assert " of 18 offsets" in capsys.readouterr().err


def test_an_interrupted_promotion_leaves_one_gap(pair, monkeypatch):
    write_gaps = promotion.write_gaps

    def interrupted(*arguments):
        write_gaps(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(promotion, "write_gaps", interrupted)
        with pytest.raises(KeyboardInterrupt):
            pair.lose_first()
    pair.lose_first()
    assert gaps_of(pair.second) == ((10, *pair.second.ends("t")),)


def test_a_partition_that_takes_no_gap_is_named_and_counted_whole(pair, monkeypatch, caplog):
    monkeypatch.setattr(promotion, "write_gaps", lambda *_: {("t", 0)})
    pair.lose_first()
    assert "may reuse the offsets of uncopied records in t-0" in caplog.text.replace("'", "")
    fill(pair.second.address, "t", 8)
    assert pair.second.admin.describe_group("done").lag == 8


@pytest.mark.parametrize("deleted", [0, 5])
def test_a_deleted_gap_counts_as_no_deleted_record(tmp_path, deleted):
    since = datetime.now(UTC) - timedelta(hours=1)
    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "t", 0)
        with BatchProducer(pair.first.address) as producer:
            for _ in range(deleted):
                producer.send("t", b"old", timestamp_ms=int(since.timestamp() * 1000) - 1000)
        pair.first.admin.delete_records("t", 0, -1)
        pair.copy("t")
        pair.lose_first()
        promoted = datetime.now(UTC) - timedelta(milliseconds=1)
        site = pair.second
        fill(site.address, "t", 2)
        site.admin.delete_records("t", 0, gaps_of(site)[0][1])
        with Consumer(bootstrap_servers=site.address) as consumer:
            with pytest.raises(errors.OffsetOutOfRange, match="before a forced failover"):
                list(consumer.replay("t", since))
            assert len(list(consumer.replay("t", promoted))) == 2


@pytest.mark.parametrize("group_id", ["done", "behind"])
def test_a_deleted_gap_is_no_loss(pair, group_id):
    pair.lose_first()
    site = pair.second
    site.admin.delete_records("t", 0, -1)
    fill(site.address, "t", 2)
    assert len(offsets_from(site, 15)) == 2
    with pytest.raises(errors.OffsetOutOfRange):
        offsets_from(site, 9)

    lost = 0 if group_id == "done" else 6
    assert site.admin.describe_group(group_id).partitions[0].lost == lost
    reported = []
    with consumer_of(site.address, "t", group_id=group_id, on_lost=reported.append) as consumer:
        read(consumer, 2)
        until(lambda: site.committed(group_id)["t", 0] >= MIN_GAP)
        assert site.admin.describe_group(group_id).partitions[0].lost == lost
    assert bool(reported) == bool(lost)


def test_a_time_range_is_incomplete_if_it_spans_the_gap(pair):
    pair.lose_first()
    fill(pair.second.address, "t", 8)
    with Consumer(bootstrap_servers=pair.second.address) as consumer:
        times = [record.timestamp for record in consumer.replay("t")]
        with pytest.raises(errors.OffsetOutOfRange, match="incomplete: t lacks the records"):
            list(consumer.replay("t", times[0]))
        assert len(list(consumer.replay("t", times[0], require_complete=False))) == 18
        assert len(list(consumer.replay("t", times[10]))) == 8
        assert list(consumer.replay("t", times[0] - 9_000, times[0])) == []
