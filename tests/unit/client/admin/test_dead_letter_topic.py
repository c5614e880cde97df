"""Naming, finding and reading dead-letter topics."""

import pytest

from ringlog.broker.groups.internal_topics import check_group_id
from ringlog.client.admin.dead_letter_topic import (
    DeadLetterTopic,
    RedrivenOffsets,
    dead_letter_topic_name,
    fetch_records,
    list_offset_bounds,
)
from ringlog.client.errors import OffsetNotAvailable, OffsetOutOfRange, StaleTopic
from tests.unit.broker.groups.group_broker import GROUP, TOPIC
from tests.unit.client.admin_harness import AdminHarness, make_dead_letters


@pytest.mark.parametrize(
    ("setting", "name"), [("auto", "t.g.dlq"), ("", "t.g.dlq"), (None, "t.g.dlq"), ("own", "own")]
)
def test_dead_letter_topic_name_follows_the_setting(setting: str | None, name: str) -> None:
    assert dead_letter_topic_name(setting, "t", "g") == name


def test_each_group_has_a_distinct_redrive_group() -> None:
    ids = ["g" * 241, "g" * 242, "g" * 249, "g" * 248 + "h"]
    names = [DeadLetterTopic("letters", b"", 1, "t", group_id).redrive_group for group_id in ids]
    for name in names:
        check_group_id(name)
        assert name.endswith(".redrive")
    assert len(set(names)) == len(ids)
    assert names[0] == ids[0] + ".redrive"


def test_redriven_offsets_are_below_committed_or_in_an_acked_range() -> None:
    redriven = RedrivenOffsets(3, (5, 7))
    assert [offset in redriven for offset in range(9)] == [
        *(True, True, True, False, False, True, True, False, False)
    ]


def test_fetched_records_start_at_the_requested_offset() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 4)
    (dlq,) = harness.run(harness.calls._dead_letter_topics(TOPIC, GROUP))
    fetched_by_partition = harness.run(fetch_records(dlq, {0: 2}, 1_000))
    assert (
        [record.offset for record in fetched_by_partition[0].records],
        fetched_by_partition[0].end,
    ) == ([2, 3], 4)


def test_failed_dead_letter_fetch_raises_the_cause() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 4)
    (dlq,) = harness.run(harness.calls._dead_letter_topics(TOPIC, GROUP))
    for offset, error in ((4, OffsetNotAvailable), (5, OffsetOutOfRange)):
        with pytest.raises(error):
            harness.run(fetch_records(dlq, {0: offset}, 1_000))
    with pytest.raises(StaleTopic):
        harness.run(list_offset_bounds(dlq._replace(topic_uuid=bytes(16)), 1_000))
