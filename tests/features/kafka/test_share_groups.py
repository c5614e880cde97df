"""Share groups together with ringlog's other features. See also `test_share_behaviour`."""

import json

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import share
from ringlog.broker.kafka.messages.admin import (
    AlterConfigsRequest,
    AlterConfigsRequestAlterConfigsResource,
)
from ringlog.broker.kafka.share import sessions
from ringlog.client import Admin, Consumer
from ringlog.storage.types import Quota
from ringlog.tools.bench.peers import brokers
from ringlog.tools.cli import main
from tests.features.kafka.members import await_coordinator
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.share import (
    ACCEPT,
    GROUP_RESOURCE,
    REJECT,
    RENEW,
    ShareMember,
    alter,
    configure,
    drain,
    fill,
    lag,
    leave_one_unfinished,
    offset_reset,
    start_offset,
)
from tests.features.kafka.test_authorization import ask, codes_in
from tests.features.kafka.wire import KafkaBroker, batch
from tests.features.metrics.scraping import scrape_when
from tests.fixtures import gaps
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import until


@pytest.fixture
def wire(broker):
    """A connection to a broker with three records, which the group `g` is to read."""
    with broker.wire() as connection:
        fill(connection, 3)
        configure(connection)
        yield connection


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        yield client


def test_a_lock_expires_after_a_restart_while_its_holder_stays_in_the_group(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        fill(wire, 1)
        configure(wire, lock_ms=3_000)
        hung = ShareMember(wire)
        hung.take(1)
    with KafkaBroker(tmp_path) as broker, broker.wire() as hung.wire:
        other = ShareMember(hung.wire)

        def fetch():
            hung.heartbeat()
            return other.fetch()

        assert until(fetch, timeout_s=20) == [(0, 2)]


def test_locks_and_delivery_counts_survive_a_restart(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        fill(wire, 1)
        configure(wire, lock_ms=2_000)
        member = ShareMember(wire)
        assert member.take(1) == [(0, 1)]
    with KafkaBroker(tmp_path) as broker, broker.wire() as member.wire:
        assert member.ack(0) == {Code.SHARE_SESSION_NOT_FOUND}
        assert ShareMember(member.wire).take(1) == [(0, 2)]


def test_offsets_are_reset_and_deleted_once_the_group_is_empty(wire):
    row = share.AlterShareGroupOffsetsRequestPartition(0, 1)
    reset = share.AlterShareGroupOffsetsRequest(
        "g", [share.AlterShareGroupOffsetsRequestTopic("t", [row])]
    )
    delete = share.DeleteShareGroupOffsetsRequest(
        "g", [share.DeleteShareGroupOffsetsRequestTopic("t")]
    )
    member = ShareMember(wire)
    assert codes_in(ask(wire, reset)) == codes_in(ask(wire, delete)) == {Code.NON_EMPTY_GROUP}
    member.leave()
    assert not codes_in(ask(wire, reset))
    assert start_offset(wire) == 1
    assert not codes_in(ask(wire, delete))
    assert start_offset(wire) is None


@pytest.mark.parametrize("max_attempts", [1, 3])
def test_expired_locks_dead_letter_only_the_poison_record(wire, admin, max_attempts):
    admin.alter_group("g", max_attempts=max_attempts, retry_backoff_ms=0, ack_timeout_ms=1_000)
    member = ShareMember(wire)

    def work():
        offsets = [offset for offset, _ in member.fetch()]
        if 1 not in offsets:
            for offset in offsets:
                member.ack(offset)
        return start_offset(wire) == 3

    until(work)
    assert [one.offset for one in admin.list_dead_letters("t", "g")] == [1]


def run_until_closed(wire, is_fatal):
    """Run a consumer that closes with all that it holds once `is_fatal(offset, accepted so far)`.

    Return that record's offset and delivery count, or None if the group has finished.
    """
    member = ShareMember(wire)
    accepted = 0
    fatal = []

    def work():
        nonlocal accepted
        for offset, count in member.fetch():
            if is_fatal(offset, accepted):
                fatal.append((offset, count))
                return True
            assert not member.ack(offset)
            accepted += 1
        return lag(wire) == 0

    until(work)
    member.close_session()
    member.leave()
    return fatal[0] if fatal else None


@pytest.mark.parametrize(("max_attempts", "counts"), [(1, [1, 1, 2, 3]), (4, [1, 2, 3, 4, 5, 6])])
def test_a_record_that_closes_its_consumers_is_dead_lettered_alone(
    wire, admin, max_attempts, counts
):
    admin.alter_group("g", max_attempts=max_attempts, retry_backoff_ms=0)
    for count in counts:
        assert run_until_closed(wire, lambda offset, _: offset == 1) == (1, count)
    assert run_until_closed(wire, lambda offset, _: offset == 1) is None
    (dead,) = admin.list_dead_letters("t", "g")
    assert dead.offset == 1
    assert "closed without acknowledging" in dead.reason


@pytest.mark.parametrize("max_attempts", [1, 4])
def test_a_rolling_deployment_dead_letters_no_prefetched_record(wire, admin, max_attempts):
    admin.alter_group("g", max_attempts=max_attempts, retry_backoff_ms=0)
    fill(wire, 12)
    restarts = 0
    while run_until_closed(wire, lambda _, accepted: accepted == 1):
        restarts += 1
    assert restarts == 14
    assert not any(one.parked for one in admin.describe_group("g").partitions)


@pytest.mark.parametrize(("max_attempts", "closes"), [(1, 4), (4, 6)])
def test_workers_that_finish_their_job_and_close_dead_letter_nothing(
    wire, admin, max_attempts, closes
):
    admin.alter_group("g", max_attempts=max_attempts, retry_backoff_ms=0)
    fill(wire, closes - 2)
    pool = [ShareMember(wire) for _ in range(closes)]
    jobs = [until(lambda member=member: member.fetch(1))[0][0] for member in pool]
    for member, job in zip(pool, jobs, strict=True):
        member.fetch(1, accept=[job])  # prefetches the one record that is left
        member.close_session()
    row = admin.describe_group("g").partitions[0]
    assert (row.parking, row.parked) == (0, 0)
    assert ShareMember(wire).take(1) == [(closes, max_attempts + 2)]


def test_a_poison_record_reaches_a_worker_that_has_just_finished_a_job(wire, admin):
    admin.alter_group("g", max_attempts=1, retry_backoff_ms=0)
    survivor = ShareMember(wire)
    assert until(lambda: survivor.fetch(1)) == [(0, 1)]
    for _ in range(3):
        run_until_closed(wire, lambda offset, _: offset == 1)
    assert not survivor.ack(0)
    assert until(lambda: survivor.fetch(1)) == [(1, 3)]
    survivor.close_session()
    assert until(lambda: [one.offset for one in admin.list_dead_letters("t", "g")]) == [1]


def test_a_pool_that_stops_at_once_dead_letters_nothing(wire, admin):
    admin.alter_group("g", retry_backoff_ms=30_000)
    pool = [ShareMember(wire) for _ in range(20)]
    pool[0].take(3)
    for member in pool:
        member.fetch()
        member.close_session()
    row = admin.describe_group("g").partitions[0]
    assert (row.retrying, row.parking, row.parked) == (3, 0, 0)


def test_the_delivery_limit_is_max_attempts(wire, admin):
    name = "share.delivery.count.limit"
    assert alter(wire, "g", {name: "0"}) == {Code.INVALID_CONFIG}
    assert not alter(wire, "g", {name: "2"})
    resource = AlterConfigsRequestAlterConfigsResource(GROUP_RESOURCE, "g", [])
    assert not codes_in(ask(wire, AlterConfigsRequest([resource])))
    assert admin.describe_group("g").settings["max_attempts"] == 2


def test_the_lag_leaves_out_deleted_records_and_is_unknown_without_an_offset(wire, admin):
    ShareMember(wire).leave()
    admin.delete_records("t", 0, 2)
    until(lambda: lag(wire) == 1)
    topics = [share.DescribeShareGroupOffsetsRequestTopic("t", [0])]
    asked = share.DescribeShareGroupOffsetsRequestGroup("missing", topics)
    (group,) = ask(wire, share.DescribeShareGroupOffsetsRequest([asked])).groups
    assert [(row.start_offset, row.lag) for row in group.topics[0].partitions] == [(-1, -1)]


def test_a_member_that_has_left_is_removed_when_its_locks_expire(wire, admin):
    configure(wire, lock_ms=500)
    member = ShareMember(wire)
    member.take(3)
    member.leave()
    until(lambda: not admin.describe_group("g").members, timeout_s=20)
    assert ShareMember(wire).take(3) == [(0, 2), (1, 2), (2, 2)]


@pytest.mark.parametrize("kind", [ACCEPT, REJECT])
def test_an_ack_counts_although_some_of_its_records_were_deleted(wire, admin, kind):
    member = ShareMember(wire)
    member.take(3)
    admin.delete_records("t", 0, 1)
    until(lambda: start_offset(wire) == 1)
    assert not member.ack(0, 2, kind)
    until(lambda: start_offset(wire) == 3)


def test_an_added_partition_is_read_from_its_start(wire, admin):
    configure(wire, start="latest")
    member = ShareMember(wire, partition=2)
    until(lambda: member.heartbeat() and start_offset(wire) == 3)
    admin.add_partitions("t", 3)
    fill(wire, 1, partition=2)
    assert until(lambda: member.heartbeat() and member.fetch()) == [(0, 1)]


def test_a_group_id_that_cannot_name_a_dead_letter_topic_is_refused(wire, admin):
    row = share.AlterShareGroupOffsetsRequestPartition(0, 1)
    topics = [share.AlterShareGroupOffsetsRequestTopic("t", [row])]
    await_coordinator(wire, "a:b")
    for request in (
        share.AlterShareGroupOffsetsRequest("a:b", topics),
        share.ShareGroupHeartbeatRequest("a:b", "m", 0, None, ["t"]),
    ):
        assert codes_in(ask(wire, request)) == {Code.INVALID_GROUP_ID}
    assert [one.group_id for one in admin.list_groups()] == ["g"]


def test_group_describe_shows_where_share_consumers_start(broker, wire, capfd):
    def described():
        assert main(["group", "describe", "g", "-b", broker.address]) == 0
        return " ".join(capfd.readouterr().out.replace("│", "").split())

    assert "share.auto.offset.reset earliest" in described()
    configure(wire, start="latest")
    assert "share.auto.offset.reset" not in described()
    ShareMember(wire)
    assert "share.auto.offset.reset latest" in described()


def test_compacted_offsets_are_finished(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        gaps.create(broker.address)
        gaps.compact(broker.address)
        configure(wire)
        assert drain(broker.kafka, wire, gaps.END) == [(at, 1) for at in gaps.KEPT]


def test_damaged_offsets_are_counted_as_lost(tmp_path):
    with gaps.repaired(tmp_path, KafkaBroker) as broker, broker.wire() as wire:
        configure(wire)
        assert drain(broker.kafka, wire, gaps.END) == [(at, 1) for at in gaps.UNDAMAGED]
        assert gaps.finished(broker.address).lost == gaps.END - len(gaps.UNDAMAGED)


def test_a_native_member_shares_the_records(broker, wire, admin):
    member = ShareMember(wire)
    assert until(lambda: member.fetch(max_records=1)) == [(0, 1)]
    with Consumer("t", bootstrap_servers=broker.address, group_id="g") as native:
        records = until(lambda: native.poll(1))
        assert [one.offset for one in records] == [1, 2]
        assert member.ack(1) == {Code.INVALID_RECORD_STATE}
        late = ShareMember(wire)
        assert late.fetch() == []
        assert len(admin.describe_group("g").members) == 3
        native.ack(records[0])
        native.nack(records[1], delay_ms=2_000)
    assert late.take(1) == [(2, 2)]
    assert not late.ack(2) | member.ack(0)
    assert start_offset(wire) == 3


@pytest.mark.parametrize("only_this_group", [False, True])
def test_a_rejected_record_is_redriven(broker, wire, admin, only_this_group):
    drain(broker.kafka, wire, 3, failures={(1, 1): REJECT})
    assert admin.redrive("t", "g", only_this_group=only_this_group).redriven == 1
    assert drain(broker.kafka, wire, 4) == [(3, 1)]
    configure(wire, "other")
    assert len(drain(broker.kafka, wire, 4, "other")) == (3 if only_this_group else 4)


@pytest.mark.parametrize("limit", ["MAX_SESSIONS", "MAX_PARTITIONS"])
def test_an_evicted_session_keeps_its_locks(wire, monkeypatch, limit):
    monkeypatch.setattr(sessions, limit, 2)
    busy, idle, new = (ShareMember(wire) for _ in range(3))
    busy.fetch(max_records=0)
    idle.take(3)
    assert busy.fetch() == new.fetch() == busy.fetch() == []
    assert idle.ack(0, 2) == {Code.SHARE_SESSION_NOT_FOUND}
    idle.epoch = 0
    assert idle.fetch() == []
    assert not idle.ack(0, 2)
    assert start_offset(wire) == 3


def test_a_recreated_topic_is_read_anew_and_a_deleted_group_loses_its_setting(broker, wire, admin):
    old = ShareMember(wire)
    old.take(3)
    admin.delete_topic("t")
    broker.create_topic("t")
    fill(wire, 1)
    assert old.ack(0) == {Code.UNKNOWN_TOPIC_ID}
    old.leave()
    old.close_session()
    assert drain(broker.kafka, wire, 1) == [(0, 1)]
    until(lambda: not admin.describe_group("g").members, timeout_s=20)
    admin.delete_group("g")
    assert offset_reset(wire) == "latest"


def test_metrics_show_members_and_lag(tmp_path):
    with KafkaBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker, broker.wire() as wire:
        broker.create_topic("t")
        fill(wire, 3)
        configure(wire)
        member = ShareMember(wire)
        member.take(3)
        assert not member.ack(1)
        labels = {"group": "g", "topic": "t"}
        scrape = scrape_when(broker.server.metrics_endpoint, "group_unacked_records", 2, **labels)
        assert scrape("group_lag_records", **labels) == 2
        assert scrape("group_members", group="g") == 1


def test_a_user_over_the_quota_gets_no_records_and_locks_none(tmp_path):
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker, broker.admin() as admin:
        broker.create_topic("t")
        for user in ("slow", "fast"):
            broker.add_kafka_user(user, topic="*", group="*")
        admin.alter_user("slow", quota=Quota(bytes_out_per_second=10_000))
        with broker.wire_as("slow") as slow, broker.wire_as("fast") as fast:
            for _ in range(2):
                assert not fast.produce(batch(bytes(900_000))).error_code
            configure(fast)
            member = ShareMember(slow)
            assert until(lambda: member.fetch(max_records=1)) == [(0, 1)]
            assert member.response.throttle_time_ms > 0
            assert member.fetch() == []
            assert ShareMember(fast).take(1) == [(1, 1)]


def test_fetches_and_acks_need_the_right_to_read_the_topic(tmp_path):
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker:
        broker.create_topic("t")
        broker.add_kafka_user("ann", topic="*", group="*")
        broker.add_kafka_user("bob", topic="other", group="*")
        with broker.wire_as("ann") as ann, broker.wire_as("bob") as bob:
            member = leave_one_unfinished(ann)
            fill(ann, 1)
            member.wire = bob
            assert member.ack(1) == {Code.SHARE_SESSION_NOT_FOUND}
            member.epoch = 0
            assert member.fetch() == []
            assert codes_in(member.response) == member.ack(1) == {Code.TOPIC_AUTHORIZATION_FAILED}
            assert member.ack(1, kind=RENEW) == {Code.TOPIC_AUTHORIZATION_FAILED}
            assert start_offset(bob) is None
            assert start_offset(ann) == 1
            member.close_session()
            assert ShareMember(ann).take(1) == [(3, 1)]  # offset 1 is still locked


def test_the_benchmark_reports_rate_and_memory(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(brokers, "SHARING", [brokers.BROKERS["kafka-listener"]])
    options = ["--records", "1000", "--runs", "1", "--json", "--data-dir", str(tmp_path)]
    assert main(["bench", "share-groups", *options]) == 0
    report = json.loads(capfd.readouterr().out)
    (side,) = report["rates"]["sides"]
    assert min(side["rates"]) > 0
    assert report["costs"]["rows"][side["name"]]["peak_rss_mib"] > 0
