"""Dead letters listed and purged, against a broker."""

import pytest

from ringlog.client.errors import Busy, InvalidArgument, UnknownGroup, UnknownTopic
from ringlog.client.protocol.messages import DeleteRecordsRequest, ProduceRequest
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, fill, records_of
from tests.unit.client.steps_bench import Desk, fail, parked


def test_letters_are_listed_the_oldest_first_and_no_more_than_wanted() -> None:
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


def test_who_looks_too_soon_hears_of_letters_on_their_way(caplog: pytest.LogCaptureFixture) -> None:
    desk = Desk()
    parked(desk, 1)
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 1
    assert caplog.messages == []
    fill(desk.bench, 2)
    desk.courier.refuse = lambda body: Busy("full") if isinstance(body, ProduceRequest) else None
    fail(desk, range(1, 3))
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 1
    (said,) = caplog.messages
    assert f"records of {TOPIC} are on their way to the dead letters of group {GROUP} (2)" in said


def test_letters_of_all_partitions_are_in_the_order_of_their_parking() -> None:
    desk = Desk(2)
    parked(desk, 1, partition=1)
    parked(desk, 1, partition=0)
    found = desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))
    assert [row.partition for row in found] == [1, 0]


def test_letters_that_went_back_are_told_from_those_that_did_not() -> None:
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


def test_a_purge_leaves_what_came_meanwhile() -> None:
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


def test_a_purge_removes_them_and_says_how_many() -> None:
    desk = Desk()
    parked(desk, 3)
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 3
    assert desk.go(desk.calls.list_dead_letters(TOPIC, GROUP)) == []
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 0


def test_what_is_not_there_is_named() -> None:
    desk = Desk()
    parked(desk, 1)
    with pytest.raises(UnknownTopic):
        desk.go(desk.calls.list_dead_letters("nope", GROUP))
    with pytest.raises(UnknownGroup):
        desk.go(desk.calls.list_dead_letters(TOPIC, "nobody"))
    with pytest.raises(InvalidArgument):
        desk.go(desk.calls.list_dead_letters(TOPIC, GROUP, 0))


def test_topic_and_group_in_each_others_place_are_told_as_that() -> None:
    desk = Desk()
    parked(desk, 1)
    for call in (desk.calls.list_dead_letters, desk.calls.purge_dead_letters):
        with pytest.raises(UnknownTopic, match=f"{TOPIC!r} is one: name the topic first"):
            desk.go(call(GROUP, TOPIC))
        with pytest.raises(UnknownTopic, match=r"does not exist \(ringlog topic list shows all"):
            desk.go(call("nope", GROUP))


def redriven(desk: Desk, topic: str = TOPIC) -> int:
    """Bring all letters back; how many that were."""
    call = desk.calls.redrive(topic, GROUP, match=None, rate=None, dry_run=False, on_progress=None)
    return desk.go(call).redriven


@pytest.mark.parametrize("letters", ["auto", "letters"])
def test_letters_of_another_topic_are_neither_shown_nor_sent_nor_purged(letters: str) -> None:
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


def test_letters_stay_in_reach_when_their_group_is_gone() -> None:
    desk = Desk()
    parked(desk, 3, letters="letters")
    desk.go(desk.calls.delete_group(GROUP))
    assert redriven(desk) == 3
    assert all(row.redriven for row in desk.go(desk.calls.list_dead_letters(TOPIC, GROUP)))
    assert desk.go(desk.calls.purge_dead_letters(TOPIC, GROUP)) == 3


def test_letters_stay_in_reach_when_the_next_ones_go_elsewhere() -> None:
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


def test_letters_of_a_deleted_topic_are_found_by_its_name_and_go_back_to_the_next_one() -> None:
    desk = Desk()
    parked(desk, 2, letters="letters")
    desk.go(desk.calls.delete_topic(TOPIC))
    assert len(desk.go(desk.calls.list_dead_letters(TOPIC, GROUP))) == 2
    with pytest.raises(UnknownTopic):
        redriven(desk)
    desk.bench.create(TOPIC)
    assert redriven(desk) == 2
    assert [record.value for record in records_of(desk.bench, TOPIC)] == [b"0", b"1"]


def test_letters_that_are_not_back_are_listed_and_counted_past_those_that_are() -> None:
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


def test_a_limit_that_nobody_named_is_told_where_it_cuts(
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


def test_a_topic_that_the_group_never_read_gets_no_all_clear() -> None:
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
    assert desk.go(desk.calls.list_dead_letters(box, GROUP)) == [], "a group may read letters"
