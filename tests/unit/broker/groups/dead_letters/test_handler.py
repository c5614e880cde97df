"""Which records are dead-lettered, and that each is stored exactly once."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from ringlog.broker.groups.dead_letters.writer import INITIAL_BACKOFF_MS, MAX_BACKOFF_MS
from ringlog.broker.groups.expiry import EXPIRY_INTERVAL_MS
from ringlog.broker.groups.heartbeats import HEALTH_AGE_MS
from ringlog.client.errors import Busy, DeadLetterTopicTaken, DiskFull, InvalidGroup, UnknownGroup
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    committed,
    described,
    fill,
    group_broker,
    nack,
    records_of,
    restart_after_crash,
)

DLQ = f"{TOPIC}.{GROUP}.dlq"


def refuse_copies(body: m.Message) -> DiskFull | None:
    return DiskFull("no room", hint="make some") if isinstance(body, m.ProduceRequest) else None


def test_nacked_record_is_retried_and_finally_dead_lettered() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 6)
    user = ScriptedMember(bench)
    user.join(max_attempts=2, retry_backoff_ms=100)
    user.begin()
    result = user.settle(topic_uuid, [0, 2], [nack(2, 1)])
    assert [(row.start, row.end, row.attempt) for row in result.retries] == [(2, 3, 2)]
    assert 80 <= result.retries[0].wait_ms <= 120
    assert user.settle(topic_uuid, [], [nack(2, 1)]).parking == []
    assert user.settle(topic_uuid, [3, 6], [nack(2, 2)]).parking == [2, 3]
    bench.advance(50)
    (dead_letter,) = records_of(bench, DLQ)
    headers = dict(dead_letter.headers)
    assert (dead_letter.key, dead_letter.value, headers["h"]) == (b"k2", b"2", b"x")
    assert headers["ringlog.dlq.offset"] == b"2"
    assert headers["ringlog.dlq.attempts"] == b"2"
    assert headers["ringlog.dlq.reason"] == b"no good"
    (row, _) = described(bench).partitions
    assert (row.committed, row.parked, row.parking) == (6, 1, 0)


@pytest.mark.parametrize(("setting", "name"), [("auto", DLQ), ("letters", "letters")])
def test_first_dead_letter_creates_the_topic(setting: str, name: str) -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(max_attempts=1, dead_letter_topic=setting)
    user.begin()
    user.settle(topic_uuid, [0, 1])
    bench.advance(60_000)
    user.heartbeat(epoch=g.LEAVING)
    user.join()
    assert name not in bench.registry.view().topics
    user.settle(topic_uuid, [], [nack(1, 1), nack(2, 1)])
    assert described(bench).health == "ok"
    bench.advance(1_000)
    assert [row.value for row in records_of(bench, name)] == [b"1", b"2"]
    assert described(bench).health == "ok"


def test_failed_topic_creation_blocks_the_record_and_is_reported() -> None:
    bench, _, topic_uuid = group_broker(1, max_topics=3)
    bench.create("other")
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [1, 3], [nack(0, 1)])
    bench.advance(2_000)
    found = described(bench)
    (row,) = found.partitions
    assert (found.health, row.committed, row.parking) == ("stuck", 0, 1)
    assert f"grow dead-letter topic '{DLQ}': there are 3 topics, max_topics is 3" in found.why
    bench.delete("other")
    bench.advance(MAX_BACKOFF_MS)
    assert [row.value for row in records_of(bench, DLQ)] == [b"0"]
    assert described(bench).partitions[0].committed == 3


def test_join_is_rejected_if_the_dead_letter_topic_name_is_taken() -> None:
    bench, _, _ = group_broker(1)
    bench.create(DLQ)
    user = ScriptedMember(bench)
    with pytest.raises(DeadLetterTopicTaken, match="is not a dead-letter topic"):
        user.join()
    with pytest.raises(UnknownGroup):
        described(bench)
    user.join(dead_letter_topic="letters")
    user.begin()
    body = ga.AlterGroupRequest(GROUP, g.GroupSettings(dead_letter_topic="auto"))
    with pytest.raises(DeadLetterTopicTaken):
        bench.request(m.ApiKey.ALTER_GROUP, body, m.Done)
    assert described(bench).settings.dead_letter_topic == "letters"


def test_dead_letter_check_applies_only_to_new_subscriptions() -> None:
    bench, _, _ = group_broker(1)
    bench.create("t" * 240)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    bench.create(DLQ)
    with pytest.raises(InvalidGroup, match="252 characters"):
        user.heartbeat(topics=[TOPIC, "t" * 240])
    assert user.heartbeat(epoch=g.JOINING, topics=[TOPIC]).health == "ok"


def test_dead_letters_with_an_invalid_topic_name_wait_and_are_reported() -> None:
    bench, _, _ = group_broker(1)
    long = "t" * 240
    user = ScriptedMember(bench)
    user.join(TOPIC, long, max_attempts=1)  # the topic does not exist yet, so it is not checked
    topic_uuid = bench.create(long)
    bench.produce(encode_batch([b"0"]), topic=long)
    bench.advance(100)
    user.heartbeat(owned=user.owned())
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(1_000)
    assert "would have 252 characters" in described(bench).why


def test_dead_letters_of_added_partitions_are_stored() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 1)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 3, 10_000), m.Done)
    bench.advance(100)
    user.heartbeat(owned=user.owned())
    user.begin()
    fill(bench, 1, partition=2)
    user.settle(topic_uuid, [], [nack(0, 1)], partition=2)
    bench.advance(1_000)
    assert [row.value for row in records_of(bench, DLQ, 2)] == [b"0"]
    assert [row.parked for row in described(bench).partitions] == [1, 0, 1]


def test_record_that_only_fits_compressed_is_dead_lettered() -> None:
    bench, _, _ = group_broker(1)
    topic_uuid = bench.create("small", max_message_bytes="20000")
    bench.produce(encode_batch([b"y" * 1_000_000], compression="lz4"), topic="small")
    user = ScriptedMember(bench)
    user.join("small")
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1, kind=g.REJECT)])
    bench.advance(1_000)
    assert [row.value for row in records_of(bench, f"small.{GROUP}.dlq")] == [b"y" * 1_000_000]


@pytest.mark.parametrize("source_limit", [500_000, 20_000], ids=["raised", "lowered again"])
def test_dead_letter_topic_follows_the_size_limit_of_its_source(source_limit: int) -> None:
    bench, _, _ = group_broker(1)
    topic_uuid = bench.create("small", max_message_bytes="20000")
    request = g.PrepareGroupRequest(GROUP, ["small"], "auto", 10_000)
    bench.request(m.ApiKey.PREPARE_GROUP, request, g.PrepareGroupResponse)
    bench.alter("small", max_message_bytes="500000")
    value = random.Random(1).randbytes(300_000)
    bench.produce(encode_batch([value]), topic="small")
    bench.alter("small", max_message_bytes=str(source_limit))
    user = ScriptedMember(bench)
    user.join("small")
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1, kind=g.REJECT)])
    name = f"small.{GROUP}.dlq"
    assert [row.value for row in records_of(bench, name)] == [value]
    assert int(bench.registry.view().topics[name].config["max.message.bytes"]) > source_limit


def test_deleted_dead_letter_topic_is_recreated() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 2)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(1_000)
    bench.delete(DLQ)
    user.settle(topic_uuid, [], [nack(1, 1)])
    bench.advance(1_000)
    assert [row.value for row in records_of(bench, DLQ)] == [b"1"]
    assert described(bench).health == "ok"


def test_dead_letters_resume_when_the_broker_learns_of_their_source_topic() -> None:
    bench, client, topic_uuid = group_broker(1)
    fill(bench, 1)
    client.refuse = lambda body: DiskFull("no room") if isinstance(body, m.ProduceRequest) else None
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.core._groups._uuids = frozenset()  # as on a broker with a stale registry view
    bench.advance(MAX_BACKOFF_MS)
    client.refuse = lambda _body: None
    bench.advance(MAX_BACKOFF_MS)
    assert records_of(bench, DLQ) == []
    bench.create("other")
    bench.advance(1_000)
    assert [row.value for row in records_of(bench, DLQ)] == [b"0"]


def test_dead_letters_never_go_to_an_unrelated_topic() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 1)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    bench.create(DLQ)
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(2_000)
    assert records_of(bench, DLQ) == []
    assert f"topic '{DLQ}' is not a dead-letter topic" in described(bench).why
    bench.delete(DLQ)
    user.heartbeat()
    bench.advance(MAX_BACKOFF_MS)
    user.heartbeat()
    bench.advance(MAX_BACKOFF_MS)
    assert [row.value for row in records_of(bench, DLQ)] == [b"0"]


def test_recreated_topic_continues_in_the_old_dead_letter_topic() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 1)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(1_000)
    bench.delete(TOPIC)
    topic_uuid = bench.create(TOPIC)
    fill(bench, 1)
    bench.advance(100)
    user.heartbeat(owned=[])
    user.heartbeat()
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(2_000)
    assert [row.value for row in records_of(bench, DLQ)] == [b"0", b"0"]
    assert described(bench).health == "ok"


def test_dead_letters_of_a_deleted_topic_block_nothing() -> None:
    bench, client, topic_uuid = group_broker(1)
    fill(bench, 1)
    client.refuse = lambda body: DiskFull("no room") if isinstance(body, m.ProduceRequest) else None
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(1_000)
    assert "cannot be dead-lettered" in described(bench).why
    bench.delete(TOPIC)
    user.heartbeat(epoch=g.LEAVING)
    bench.advance(MAX_BACKOFF_MS)
    assert described(bench).health == "ok"
    asked = len(client.asked)
    bench.advance(EXPIRY_INTERVAL_MS)
    assert len(client.asked) == asked
    assert committed(bench) == {}


def test_waiting_heartbeats_report_dead_letter_failures_within_a_second() -> None:
    bench, client, topic_uuid = group_broker(1)
    fill(bench, 1)
    client.refuse = refuse_copies
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.heartbeat(owned=user.owned())
    waiting = user.send_heartbeat(5_000)
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(HEALTH_AGE_MS)
    assert user.apply_response(waiting).health == "stuck"


def test_unwritable_dead_letter_topic_blocks_the_record_and_is_reported() -> None:
    bench, client, topic_uuid = group_broker()
    fill(bench, 3)

    client.refuse = refuse_copies
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [1, 3], [nack(0, 1)])
    bench.advance(2_000)
    found = described(bench)
    assert (found.health, found.partitions[0].committed) == ("stuck", 0)
    assert "cannot be dead-lettered: no room" in found.why
    assert user.heartbeat().health == "stuck"
    client.refuse = lambda _body: None
    bench.advance(6_000)
    assert described(bench).partitions[0].committed == 3
    assert len(records_of(bench, DLQ)) == 1


@pytest.mark.parametrize("at", ["begun", "made", "numbered", "written"])
def test_copy_started_by_a_previous_coordinator_is_stored_once(at: str) -> None:
    bench, client, topic_uuid = group_broker()
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()

    class Lost(Exception):
        """Simulates a broker crash."""

    next_steps: dict[str, type[m.Message]] = {
        "begun": g.PrepareGroupRequest,
        "made": m.FetchRequest,
        "numbered": m.ProduceRequest,
    }

    def die(body: m.Message) -> DiskFull | None:
        if type(body) is not next_steps.get(at):
            return None
        if at == "begun" and sum(type(one) is type(body) for one in client.asked) == 1:
            return DiskFull("what is to be parked is not even in the log yet")
        raise Lost

    client.refuse = die
    if at == "written":
        send = bench.core.partitions.on_readable

        def readable(partition: object, size_bytes: int) -> None:
            send(partition, size_bytes)  # type: ignore[arg-type]  # it is a Partition
            if getattr(partition, "key").topic == DLQ and size_bytes:  # noqa: B009 any object
                raise Lost

        bench.core.partitions.on_readable = readable  # type: ignore[method-assign]  # crashes the broker

    def live_until_then() -> None:
        user.settle(topic_uuid, [], [nack(0, 1)])
        bench.advance(INITIAL_BACKOFF_MS)

    with pytest.raises(Lost):
        live_until_then()
    client.refuse = lambda _body: None
    after = restart_after_crash(bench, client, CrashMode.SURVIVE_ALL)
    after.advance(1_000)
    assert len(records_of(after, DLQ)) == 1
    assert described(after).partitions[0].committed == 1


def test_clock_set_back_delays_neither_retries_nor_dead_letters() -> None:
    bench, client, topic_uuid = group_broker()
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(max_attempts=2, retry_backoff_ms=100)
    user.begin()
    user.settle(topic_uuid, [0, 1], [nack(1, 1)])
    bench.wall_ms -= 7_200_000
    after = restart_after_crash(bench, client, CrashMode.SURVIVE_ALL)
    user.bench = after
    user.heartbeat(epoch=g.LEAVING)
    user.join()
    ledger = user.held[topic_uuid, 0].ledger
    assert ledger is not None
    (retry,) = ledger.retries
    assert retry.wait_ms <= 120
    assert user.settle(topic_uuid, [], [nack(1, 2)]).parking == [1, 2]
    after.advance(1_000)
    assert len(records_of(after, DLQ)) == 1


@pytest.mark.parametrize("step", [m.FetchRequest, m.ProduceRequest])
@pytest.mark.parametrize("is_answered", [True, False])
def test_copy_for_a_deleted_group_does_not_block_a_new_group_with_its_id(
    monkeypatch: pytest.MonkeyPatch, step: type[m.Message], *, is_answered: bool
) -> None:
    bench, client, topic_uuid = group_broker(1)
    fill(bench, 2)
    ask = client.request
    slow: list[Callable[[], None]] = []

    def hold_back(*asked: Any, **named: Any) -> None:
        if isinstance(asked[1], step) and not slow:
            slow.append(lambda: ask(*asked, **named))
        else:
            ask(*asked, **named)

    def reject(offset: int) -> None:
        user = ScriptedMember(bench)
        user.join()
        user.begin()
        user.settle(topic_uuid, [], [nack(offset, 1, kind=g.REJECT)])
        bench.advance(1_000)
        user.heartbeat(epoch=g.LEAVING)

    monkeypatch.setattr(client, "request", hold_back)
    reject(0)
    bench.request(m.ApiKey.DELETE_GROUP, ga.DeleteGroupRequest(GROUP), m.Done)
    if is_answered:
        slow[0]()
        bench.settle()
    reject(1)
    assert described(bench).partitions[0].parked == 1
    assert records_of(bench, DLQ)[-1].value == b"1"


def test_backpressure_on_dead_letters_is_reported_as_waiting() -> None:
    bench, client, topic_uuid = group_broker(1)
    fill(bench, 1)
    client.refuse = lambda body: Busy("much") if isinstance(body, m.ProduceRequest) else None
    user = ScriptedMember(bench)
    user.join(max_attempts=1)
    user.begin()
    user.settle(topic_uuid, [], [nack(0, 1)])
    bench.advance(1_000)
    found = described(bench)
    assert (found.health, found.why) == (
        "waiting",
        "1 record of orders-0 cannot be dead-lettered: much",
    )
