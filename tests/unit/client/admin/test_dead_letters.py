"""Listing, counting and purging dead letters, against a broker core."""

import pytest

from ringlog.client.errors import Busy, InvalidArgument, UnknownGroup, UnknownTopic
from ringlog.client.protocol.messages import DeleteRecordsRequest, ProduceRequest
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, fill, records_of
from tests.unit.client.admin_harness import AdminHarness, fail, make_dead_letters


def test_list_returns_oldest_first_up_to_max_records() -> None:
    harness = AdminHarness(2)
    make_dead_letters(harness, 3, partition=1)
    found = harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))
    assert [(row.partition, row.offset, row.attempts) for row in found] == [
        (1, 0, 1),
        (1, 1, 1),
        (1, 2, 1),
    ]
    assert [row.record.value for row in found] == [b"0", b"1", b"2"]
    assert not any(row.redriven for row in found)
    assert len(harness.run(harness.calls.list_dead_letters(TOPIC, GROUP, 2))) == 2


def test_list_warns_about_records_still_being_dead_lettered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 1)
    assert len(harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))) == 1
    assert caplog.messages == []
    fill(harness.bench, 2)
    harness.internal_client.refuse = lambda body: (
        Busy("full") if isinstance(body, ProduceRequest) else None
    )
    fail(harness, range(1, 3))
    assert len(harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))) == 1
    (message,) = caplog.messages
    assert f"{TOPIC} that failed in group {GROUP} are still being dead-lettered (2)" in message


def test_list_merges_partitions_by_dead_letter_time() -> None:
    harness = AdminHarness(2)
    make_dead_letters(harness, 1, partition=1)
    make_dead_letters(harness, 1, partition=0)
    found = harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))
    assert [row.partition for row in found] == [1, 0]


def test_list_marks_redriven_dead_letters() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 4)
    chosen = harness.calls.redrive(
        TOPIC,
        GROUP,
        match=lambda letter: letter.offset % 2,
        rate=None,
        dry_run=False,
        on_progress=None,
    )
    harness.run(chosen)
    found = harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))
    assert [row.redriven for row in found] == [False, True, False, True]


def test_purge_keeps_dead_letters_that_arrive_during_it() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 2)

    purge = harness.calls.purge_dead_letters(TOPIC, GROUP)
    wanted = next(purge)
    while not isinstance(wanted.requests[0][1], DeleteRecordsRequest):
        wanted = purge.send(harness.call_all(wanted.requests, timeout_ms=0))
    harness.bench.produce(encode_batch([b"late"]), topic=f"{TOPIC}.{GROUP}.dlq")
    with pytest.raises(StopIteration) as end:
        purge.send(harness.call_all(wanted.requests, timeout_ms=0))
    assert end.value.value == 2
    assert [record.value for record in records_of(harness.bench, f"{TOPIC}.{GROUP}.dlq", 0, 2)] == [
        b"late"
    ]


def test_purge_deletes_dead_letters_and_returns_the_count() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    assert harness.run(harness.calls.purge_dead_letters(TOPIC, GROUP)) == 3
    assert harness.run(harness.calls.list_dead_letters(TOPIC, GROUP)) == []
    assert harness.run(harness.calls.purge_dead_letters(TOPIC, GROUP)) == 0


def test_unknown_topic_or_group_raises() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 1)
    with pytest.raises(UnknownTopic):
        harness.run(harness.calls.list_dead_letters("nope", GROUP))
    with pytest.raises(UnknownGroup):
        harness.run(harness.calls.list_dead_letters(TOPIC, "nobody"))
    with pytest.raises(InvalidArgument):
        harness.run(harness.calls.list_dead_letters(TOPIC, GROUP, 0))


def test_swapped_topic_and_group_get_a_hint() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 1)
    for call in (harness.calls.list_dead_letters, harness.calls.purge_dead_letters):
        with pytest.raises(UnknownTopic, match=f"{TOPIC!r} is a topic, .*: name the topic first"):
            harness.run(call(GROUP, TOPIC))
        with pytest.raises(
            UnknownTopic, match=r"does not exist \(list the topics with ringlog topic"
        ):
            harness.run(call("nope", GROUP))


def redriven(harness: AdminHarness, topic: str = TOPIC) -> int:
    """Redrive all dead letters and return the count."""
    call = harness.calls.redrive(
        topic, GROUP, match=None, rate=None, dry_run=False, on_progress=None
    )
    return harness.run(call).redriven


@pytest.mark.parametrize("letters", ["auto", "letters"])
def test_dead_letters_of_another_topic_are_not_listed_redriven_or_purged(letters: str) -> None:
    harness = AdminHarness()
    harness.bench.create("other")
    make_dead_letters(harness, 3, letters=letters)
    harness.run(harness.calls.reset_group(GROUP, "other", "earliest", force=False))
    for call in (harness.calls.list_dead_letters, harness.calls.purge_dead_letters):
        assert not harness.run(call("other", GROUP))
        with pytest.raises(UnknownTopic):
            harness.run(call("no-such-topic", GROUP))
    assert redriven(harness, "other") == 0
    with pytest.raises(UnknownTopic):
        redriven(harness, "no-such-topic")
    assert [row.redriven for row in harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))] == [
        False
    ] * 3


def test_dead_letters_stay_accessible_after_the_group_is_deleted() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3, letters="letters")
    harness.run(harness.calls.delete_group(GROUP))
    assert harness.run(harness.calls.redrive(TOPIC, GROUP, only_this_group=False)).redriven == 3
    assert all(row.redriven for row in harness.run(harness.calls.list_dead_letters(TOPIC, GROUP)))
    assert harness.run(harness.calls.purge_dead_letters(TOPIC, GROUP)) == 3


def test_dead_letters_stay_accessible_after_the_dead_letter_topic_changes() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 2)
    harness.run(harness.calls.alter_group(GROUP, dead_letter_topic="letters"))
    fill(harness.bench, 2)
    fail(harness, (2, 3), letters="letters")
    found = harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))
    assert [(row.record.topic, row.offset) for row in found] == [
        *((f"{TOPIC}.{GROUP}.dlq", 0), (f"{TOPIC}.{GROUP}.dlq", 1)),
        *(("letters", 2), ("letters", 3)),
    ]
    assert len(harness.run(harness.calls.list_dead_letters(TOPIC, GROUP, 3))) == 3
    assert redriven(harness) == 4
    assert redriven(harness) == 0
    assert harness.run(harness.calls.purge_dead_letters(TOPIC, GROUP)) == 4


def test_dead_letters_of_a_deleted_topic_are_listed_and_redriven_to_its_replacement() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 2, letters="letters")
    harness.run(harness.calls.delete_topic(TOPIC))
    assert len(harness.run(harness.calls.list_dead_letters(TOPIC, GROUP))) == 2
    with pytest.raises(UnknownTopic):
        redriven(harness)
    harness.bench.create(TOPIC)
    assert redriven(harness) == 2
    assert [record.value for record in records_of(harness.bench, TOPIC)] == [b"0", b"1"]


def test_pending_skips_redriven_dead_letters_in_list_and_count() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 6)
    calls = harness.calls
    harness.run(
        calls.redrive(
            TOPIC,
            GROUP,
            match=lambda one: one.offset in {0, 1, 3},
            rate=None,
            dry_run=False,
            on_progress=None,
        )
    )
    found = harness.run(calls.list_dead_letters(TOPIC, GROUP, 2, pending=True))
    assert [row.offset for row in found] == [2, 4]
    assert harness.run(calls.count_dead_letters(TOPIC, GROUP)) == 6
    assert harness.run(calls.count_dead_letters(TOPIC, GROUP, pending=True)) == 3
    harness.run(calls.purge_dead_letters(TOPIC, GROUP))
    assert harness.run(calls.count_dead_letters(TOPIC, GROUP, pending=True)) == 0


def test_topic_that_the_group_never_read_raises_instead_of_listing_nothing() -> None:
    harness = AdminHarness()
    harness.bench.create("other")
    make_dead_letters(harness, 1)
    dlq = f"{TOPIC}.{GROUP}.dlq"
    calls = harness.calls
    for call in (calls.list_dead_letters, calls.purge_dead_letters, calls.redrive):
        with pytest.raises(InvalidArgument, match=f"never read 'other'.*dlq show {TOPIC} {GROUP}"):
            harness.run(call("other", GROUP))
    with pytest.raises(InvalidArgument, match=f"ringlog dlq show {TOPIC} {GROUP}"):
        harness.run(harness.calls.list_dead_letters(dlq, "nobody"))
    (letter,) = harness.run(calls.list_dead_letters(dlq, GROUP))
    assert letter.topic == TOPIC
