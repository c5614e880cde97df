"""Listing, counting and purging dead letters, against a broker core."""

import pytest

from ringlog.client.errors import Busy, InvalidArgument, UnknownGroup, UnknownTopic
from ringlog.client.protocol.messages import DeleteRecordsRequest, ProduceRequest
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, fill, records_of
from tests.unit.client.steps_bench import Desk, fail, parked


def test_list_returns_oldest_first_up_to_max_records() -> None:
    desk = Desk(2)
    parked(desk, 3, partition=1)
    found = desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))
    assert [(row.partition, row.offset, row.attempts) for row in found] == [
        (1, 0, 1),
        (1, 1, 1),
        (1, 2, 1),
    ]
    assert [row.record.value for row in found] == [b"0", b"1", b"2"]
    assert not any(row.redriven for row in found)
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP, 2))) == 2


def test_list_warns_about_records_still_being_dead_lettered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    desk = Desk()
    parked(desk, 1)
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 1
    assert caplog.messages == []
    fill(desk.bench, 2)
    desk.courier.refuse = lambda body: Busy("full") if isinstance(body, ProduceRequest) else None
    fail(desk, range(1, 3))
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 1
    (said,) = caplog.messages
    assert f"{TOPIC} that failed in group {GROUP} are still being dead-lettered (2)" in said


def test_list_merges_partitions_by_dead_letter_time() -> None:
    desk = Desk(2)
    parked(desk, 1, partition=1)
    parked(desk, 1, partition=0)
    found = desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))
    assert [row.partition for row in found] == [1, 0]


def test_list_marks_redriven_dead_letters() -> None:
    desk = Desk()
    parked(desk, 4)
    chosen = desk.calls.redrive(
        TOPIC,
        GROUP,
        match=lambda letter: letter.offset % 2,
        rate=None,
        dry_run=False,
        on_progress=None,
    )
    desk.go(chosen)
    found = desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))
    assert [row.redriven for row in found] == [False, True, False, True]


def test_purge_keeps_dead_letters_that_arrive_during_it() -> None:
    desk = Desk()
    parked(desk, 2)

    purge = desk.calls.purge_dead_letters(TOPIC, GROUP)
    wanted = next(purge)
    while not isinstance(wanted.questions[0][1], DeleteRecordsRequest):
        wanted = purge.send(desk.call_all(wanted.questions, timeout_ms=0))
    desk.bench.produce(encode_batch([b"late"]), topic=f"{TOPIC}.{GROUP}.dlq")
    with pytest.raises(StopIteration) as end:
        purge.send(desk.call_all(wanted.questions, timeout_ms=0))
    assert end.value.value == 2
    assert [record.value for record in records_of(desk.bench, f"{TOPIC}.{GROUP}.dlq", 0, 2)] == [
        b"late"
    ]


def test_purge_deletes_dead_letters_and_returns_the_count() -> None:
    desk = Desk()
    parked(desk, 3)
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 3
    assert desk.go(desk.calls.list_dead_letters(TOPIC, GROUP)) == []
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 0


def test_unknown_topic_or_group_raises() -> None:
    desk = Desk()
    parked(desk, 1)
    with pytest.raises(UnknownTopic):
        desk.go(desk.calls.list_dead_letters("nope", GROUP))
    with pytest.raises(UnknownGroup):
        desk.go(desk.calls.list_dead_letters(TOPIC, "nobody"))
    with pytest.raises(InvalidArgument):
        desk.go(desk.calls.list_dead_letters(TOPIC, GROUP, 0))


def test_swapped_topic_and_group_get_a_hint() -> None:
    desk = Desk()
    parked(desk, 1)
    for call in (desk.calls.list_dead_letters, desk.calls.purge_dead_letters):
        with pytest.raises(UnknownTopic, match=f"{TOPIC!r} is a topic, .*: name the topic first"):
            desk.go(call(GROUP, TOPIC))
        with pytest.raises(
            UnknownTopic, match=r"does not exist \(list the topics with ringlog topic"
        ):
            desk.go(call("nope", GROUP))


def redriven(desk: Desk, topic: str = TOPIC) -> int:
    """Redrive all dead letters and return the count."""
    call = desk.calls.redrive(topic, GROUP, match=None, rate=None, dry_run=False, on_progress=None)
    return desk.go(call).redriven


@pytest.mark.parametrize("letters", ["auto", "letters"])
def test_dead_letters_of_another_topic_are_not_listed_redriven_or_purged(letters: str) -> None:
    desk = Desk()
    desk.bench.create("other")
    parked(desk, 3, letters=letters)
    desk.go(desk.calls.reset_group(GROUP, "other", "earliest", force=False))
    for call in (desk.calls.list_dead_letters, desk.calls.purge_dead_letters):
        assert not desk.go(call("other", GROUP))
        with pytest.raises(UnknownTopic):
            desk.go(call("no-such-topic", GROUP))
    assert redriven(desk, "other") == 0
    with pytest.raises(UnknownTopic):
        redriven(desk, "no-such-topic")
    assert [row.redriven for row in desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))] == [
        False
    ] * 3


def test_dead_letters_stay_accessible_after_the_group_is_deleted() -> None:
    desk = Desk()
    parked(desk, 3, letters="letters")
    desk.go(desk.calls.delete_group(GROUP))
    assert redriven(desk) == 3
    assert all(row.redriven for row in desk.go(desk.calls.list_dead_letters(TOPIC, GROUP)))
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 3


def test_dead_letters_stay_accessible_after_the_dead_letter_topic_changes() -> None:
    desk = Desk()
    parked(desk, 2)
    desk.go(desk.calls.alter_group(GROUP, dead_letter_topic="letters"))
    fill(desk.bench, 2)
    fail(desk, (2, 3), letters="letters")
    found = desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))
    assert [(row.record.topic, row.offset) for row in found] == [
        *((f"{TOPIC}.{GROUP}.dlq", 0), (f"{TOPIC}.{GROUP}.dlq", 1)),
        *(("letters", 2), ("letters", 3)),
    ]
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP, 3))) == 3
    assert redriven(desk) == 4
    assert redriven(desk) == 0
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 4


def test_dead_letters_of_a_deleted_topic_are_listed_and_redriven_to_its_replacement() -> None:
    desk = Desk()
    parked(desk, 2, letters="letters")
    desk.go(desk.calls.delete_topic(TOPIC))
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 2
    with pytest.raises(UnknownTopic):
        redriven(desk)
    desk.bench.create(TOPIC)
    assert redriven(desk) == 2
    assert [record.value for record in records_of(desk.bench, TOPIC)] == [b"0", b"1"]


def test_pending_skips_redriven_dead_letters_in_list_and_count() -> None:
    desk = Desk()
    parked(desk, 6)
    calls = desk.calls
    desk.go(
        calls.redrive(
            TOPIC,
            GROUP,
            match=lambda one: one.offset in {0, 1, 3},
            rate=None,
            dry_run=False,
            on_progress=None,
        )
    )
    found = desk.go(calls.list_dead_letters(TOPIC, GROUP, 2, pending=True))
    assert [row.offset for row in found] == [2, 4]
    assert desk.go(calls.count_dead_letters(TOPIC, GROUP)) == 6
    assert desk.go(calls.count_dead_letters(TOPIC, GROUP, pending=True)) == 3
    desk.go(calls.purge_dead_letters(TOPIC, GROUP))
    assert desk.go(calls.count_dead_letters(TOPIC, GROUP, pending=True)) == 0


def test_default_limit_warns_when_it_truncates(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk()
    parked(desk, 3)
    desk.go(desk.calls.list_dead_letters(TOPIC, GROUP, 2))
    for most in (3, 2):
        monkeypatch.setattr("ringlog.client.admin.dead_letters.USUAL_LETTERS", most)
        assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == most
    (said,) = caplog.messages
    assert "the oldest 2 of 3 dead letters" in said


def test_topic_that_the_group_never_read_raises_instead_of_listing_nothing() -> None:
    desk = Desk()
    desk.bench.create("other")
    parked(desk, 1)
    box = f"{TOPIC}.{GROUP}.dlq"
    for topic, why in ((box, "is the dead-letter topic"), ("other", "has never read 'other'")):
        purge, redrive = ("purge", "redrive") if topic == box else ("show", "show")
        with pytest.raises(InvalidArgument, match=f"{why}.*ringlog dlq show {TOPIC} {GROUP}"):
            desk.go(desk.calls.list_dead_letters(topic, GROUP))
        with pytest.raises(InvalidArgument, match=f"{why}.*ringlog dlq {purge} {TOPIC} {GROUP}"):
            desk.go(desk.calls.purge_dead_letters(topic, GROUP))
        with pytest.raises(InvalidArgument, match=f"{why}.*ringlog dlq {redrive} {TOPIC} {GROUP}"):
            redriven(desk, topic)
    with pytest.raises(InvalidArgument, match=f"ringlog dlq show {TOPIC} {GROUP}"):
        desk.go(desk.calls.list_dead_letters(box, "nobody"))
    desk.go(desk.calls.reset_group(GROUP, box, "earliest", force=False))
    assert desk.go(desk.calls.list_dead_letters(box, GROUP)) == [], "a group may read dead letters"
