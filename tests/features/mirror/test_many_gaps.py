"""A mirror copies all of a group's acked ranges, in as many requests as they need."""

import random

import pytest

from ringlog.archive.progress import rows_to_import
from ringlog.client.errors import InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.groups import GROUPS_TOPIC, GroupSettings, coordinator_partition
from ringlog.client.protocol.messages import Done
from ringlog.client.protocol.mirror import (
    ExportGroupsRequest,
    ExportGroupsResponse,
    GroupProgress,
    ImportGroupsRequest,
)
from ringlog.services.mirror.status import differences_between
from tests.fixtures.clients import make_topic
from tests.fixtures.redrive_gaps import dead_letter, pending, redrive
from tests.fixtures.waiting import until


def test_redriven_dead_letters_stay_redriven_after_a_failover(pair):
    first, second = pair.first, pair.second

    def differences():
        return [one.text for one in differences_between(first.client, second.client)]

    dead_letter(first.address, 9_000)
    redrive(first.address, lambda number: number % 3 == 1)
    with pair.mirror():
        pair.wait_for_copy("t")
        until(lambda: not differences())
    redrive(first.address, lambda number: number == 8_000)
    assert any("g.redrive" in text for text in differences())
    with pair.mirror():
        until(lambda: not differences())
    left = pending(first.address)
    assert len(left) == 5_999
    pair.lose_first()
    assert pending(second.address) == left


class Standby:
    """Imports and exports the progress of group `g` in one partition, as a mirror does."""

    def __init__(self, pair):
        make_topic(pair.first.address, "t", 1)
        pair.copy("t")
        survey = pair.second.client.survey()
        self._client = pair.second.client.client
        self._version = survey.record.version
        self._uuid = survey.topics["t"].topic_uuid
        self._number = coordinator_partition("g")

    def _call(self, request):
        return self._client.call(AtLeader(GROUPS_TOPIC, self._number), request)

    def row(self, offset, ranges, **fields):
        return GroupProgress("g", GroupSettings(), "t", self._uuid, 0, offset, "", ranges, **fields)

    def store(self, row):
        self._call(ImportGroupsRequest(self._version, self._number, [row])).expect(Done)

    def finished(self):
        rows = self._call(ExportGroupsRequest(self._number)).expect(ExportGroupsResponse).rows
        found = set()
        for row in rows:
            found.update(range(row.offset))
            for start, end in RangeSet(row.settled + row.later_settled):
                found.update(range(start, end))
        return found


def rows_for(standby, finished):
    ranges = RangeSet()
    for offset in sorted(finished):
        ranges.add(offset, offset + 1)
    committed = ranges.first_gap(0)
    ranges.drop_below(committed)
    flat = ranges.flat()
    row = standby.row(committed, flat[:4], later_settled=flat[4:])
    return rows_to_import(row)


def test_rows_in_any_order_give_the_progress_and_take_none_back(pair, monkeypatch):
    monkeypatch.setattr("ringlog.archive.progress.MAX_SETTLED", 4)
    standby = Standby(pair)
    rng = random.Random(1)
    before = set()
    for _ in range(80):
        goes_back = rng.random() < 0.4
        finished = {*range(rng.randrange(20)), *rng.sample(range(60), 15)}
        finished |= set() if goes_back else before
        rows = rows_for(standby, finished)
        for row in rng.sample(rows, len(rows)):
            standby.store(row)
            assert goes_back or before <= standby.finished()
        assert standby.finished() == finished
        before = finished


@pytest.mark.parametrize(
    "fields", [{"window": (4, 9)}, {"window": (0, 5)}, {"later_settled": [8, 9]}]
)
def test_ranges_outside_a_rows_window_are_refused(pair, fields):
    standby = Standby(pair)
    with pytest.raises(InvalidRequest, match="malformed"):
        standby.store(standby.row(0, [4, 6], **fields))
