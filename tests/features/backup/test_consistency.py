"""No checkpoint has progress without its results, whatever happens during its round."""

import pytest

from ringlog.archive.consistency import End, Requirements, is_met
from ringlog.archive.formats import TopicBackup
from ringlog.archive.progress import cut_off
from ringlog.broker.backup.source import Source
from ringlog.client import Admin
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.groups import GroupSettings, coordinator_partition
from ringlog.client.protocol.mirror import GroupProgress
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF, DELETED_SOURCE, dead_letter_owner
from ringlog.client.protocol.scheduled import SUFFIX
from tests.features.backup import workloads
from tests.features.backup.test_restore import work
from tests.features.backup.workloads import (
    between_reads,
    committed,
    next_checkpoint,
    unreadable,
    values,
)
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.waiting import until

TOPICS = [
    TopicBackup("in", b"i", 0, {}),
    TopicBackup("out", b"o", 0, {}),
    TopicBackup("failed", b"f", 0, {DEAD_LETTER_OF: dead_letter_owner(b"i", "g")}),
    TopicBackup(
        "old", b"d", 0, {DEAD_LETTER_OF: dead_letter_owner(b"x", "k"), DELETED_SOURCE: "in"}
    ),
]
ENDS = {
    "in": [End(1, False)],
    "out": [End(2, False), End(3, True)],
    "failed": [End(4, False)],
    "old": [End(5, False)],
}


@pytest.mark.parametrize(
    ("group", "read", "is_transactional", "key", "end"),
    [
        ("g", "in", False, ("failed", 0), 4),
        ("h", "failed", False, ("in", 0), 1),
        ("h", "old", False, ("in", 0), 1),
        ("h", "in", True, ("out", 1), 3),
    ],
)
def test_a_group_needs_its_results_and_nothing_else(group, read, is_transactional, key, end):
    def needs(ends):
        return Requirements(TOPICS, ends).of_group(group, [read], is_transactional=is_transactional)

    assert is_met(needs(ENDS), {key: end})
    assert not is_met(needs(ENDS), {key: end - 1})
    assert not is_met(needs(ENDS), {})
    unknown = {name: ends for name, ends in ENDS.items() if name != key[0]}
    assert not is_met(needs(unknown), {key: end})


@pytest.mark.parametrize(("end", "kept"), [(1, (1, [])), (4, (2, [])), (5, (2, [4, 5]))])
def test_progress_is_cut_off_at_the_end_of_the_copy(end, kept):
    row = cut_off(GroupProgress("g", GroupSettings(), "t", b"", 0, 2, "", [4, 6, 8, 9]), b"c", end)
    assert (row.offset, row.settled) == kept


@pytest.mark.parametrize("kind", [*workloads.WORKLOADS, workloads.Imports])
def test_work_during_a_round_and_an_unreadable_result(site, kind):
    with site.source() as source:
        load = kind(source.address)
        load.work(source.address)
        with between_reads(lambda: load.work(source.address)):
            statuses = [next_checkpoint(source.address, complete=True)]
        for what in ("records", "ends"):
            with unreadable(load.result, what):
                load.work(source.address)
                statuses.append(next_checkpoint(source.address))
            assert statuses[-1].complete_ms < statuses[-1].time_ms
    for status in statuses:
        with site.restored(status) as target:
            load.check(target.address, not status.problems)


def test_a_cut_without_a_pause_reads_positions_before_their_records(site, monkeypatch):
    survey = Source.survey

    def one_by_one(source, topics):
        found = {}
        for topic in sorted(topics, key=lambda one: one.name):
            (found[topic.name],) = survey(source, [topic])
            if topic.name == "sales" and pending:
                pending.pop()()
        return [found[topic.name] for topic in topics]

    pending = []
    monkeypatch.setattr(Source, "survey", one_by_one)
    with site.source() as source:
        make_topic(source.address, "other")
        load = workloads.Imports(source.address)
        load.work(source.address)
        site.now(source)
        with unreadable("other", "ends"):
            pending.append(lambda: load.work(source.address))
            status = next_checkpoint(source.address)
    with site.restored(status) as target:
        load.check(target.address, False)


def test_positions_wait_for_the_commit_marker_of_their_records(site, monkeypatch):
    survey = Source.survey

    def before_the_marker(source, topics):
        found = list(survey(source, topics))
        for topic, bounds in zip(topics, found, strict=True):
            if topic.name == "sales":
                end = bounds[0].high_watermark
                bounds[0] = bounds[0]._replace(end=end - 2, high_watermark=end - 1)
        return found

    with site.source() as source:
        make_topic(source.address, "other")
        load = workloads.Imports(source.address)
        load.work(source.address)
        site.now(source)
        load.work(source.address)
        until(lambda: len(values(source.address, "sales")) == workloads.INPUTS + 2)
        monkeypatch.setattr(Source, "survey", before_the_marker)
        with unreadable("other", "ends"):
            status = next_checkpoint(source.address)
    with site.restored(status) as target:
        load.check(target.address, False)


def test_a_companion_that_is_compacted_past_the_cut_is_not_ahead_of_its_topic(site):
    with site.source() as source, Admin(source.address) as admin:
        load = workloads.Deliveries(source.address)
        site.now(source)
        load.work(source.address)

        def deliver_and_compact():
            if len(values(source.address, "mail")) < 6:
                load.work(source.address)
                admin.compact_topic("mail" + SUFFIX)

        with between_reads(deliver_and_compact, ["survey"]):
            site.now(source)
    overtaken = [one for one in site.checkpoints() if one.problems]
    assert "was compacted while" in overtaken[0].problems[0]
    with site.restored(overtaken[0]) as target:
        load.check(target.address, False)


def test_a_message_is_not_ahead_of_its_chunks_or_its_schema(site):
    names = ("_ringlog_schemas", "t..chunks", "t")
    with site.source() as source:
        for name in names:
            make_topic(source.address, name)
        with between_reads(lambda: [fill(source.address, name, 1) for name in names]):
            status = next_checkpoint(source.address)
    with site.restored(status) as target:
        schemas, chunks, messages = (len(values(target.address, name)) for name in names)
        assert min(schemas, chunks) > messages > 0


def test_a_group_keeps_its_progress_while_its_topic_or_coordinator_is_unreadable(site, monkeypatch):
    groups = Source.groups

    def without_g(source):
        failed = {coordinator_partition("g"): RinglogError("it has no leader")}
        return groups(source)._replace(rows={}, failed=failed)

    with site.source() as source:
        make_topic(source.address, "t", 3)
        work(source, 1)
        site.now(source)
        with unreadable("t", "ends"):
            work(source, 1)
            first = next_checkpoint(source.address)
            monkeypatch.setattr(Source, "groups", without_g)
        second = next_checkpoint(source.address)
    for status in (first, second):
        assert status.problems
        with site.restored(status) as target:
            assert committed(target.address, "g") == 1
