"""Each interim response obeys the ACLs and the quota that hold when it is sent."""

import msgspec
import pytest

from ringlog.broker.runtime.quotas import Throttle
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.storage.types import Quota
from tests.fixtures.clients import producer_of
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        yield running


@pytest.fixture
def admin(broker):
    with broker.admin() as admin:
        admin.create_topic("t")
        yield admin


@pytest.fixture
def reader(broker, admin):
    with broker.client_as(broker.add_user("reader", "read", topic="t")) as client:
        yield client


def stand(broker, reader):
    rows = [m.FetchPartition("t", b"", 0, 0, 1 << 20)]
    body = m.FetchRequest(30_000, 1, 1 << 20, rows, session_id=7, max_interim=100)
    reader.send(m.ApiKey.FETCH, body)
    until(lambda: len(broker.core.partitions.readers))


def response_to(value, broker, reader):
    with producer_of(broker.address, credentials=broker.admin_key) as producer:
        producer.send("t", value).result()
    assert not reader.is_silent(20_000), "the record did not wake the fetch"
    header, frames = reader.receive()
    return msgspec.msgpack.decode(header.body, type=m.FetchResponse), frames


def test_no_record_follows_the_removal_of_a_right(broker, admin, reader):
    stand(broker, reader)
    assert response_to(b"allowed", broker, reader)[0].is_interim
    admin.remove_acls(admin.list_acls("reader"))
    body, frames = response_to(b"secret", broker, reader)
    assert not body.is_interim
    assert [one.error.code for one in body.results] == [ErrorCode.NOT_AUTHORIZED]
    assert not any(frames)


def test_a_new_quota_ends_the_fetch(broker, admin, reader):
    stand(broker, reader)
    assert response_to(b"free", broker, reader)[0].is_interim
    admin.alter_user("reader", quota=Quota(bytes_out_per_second=2000))
    assert not response_to(b"limited", broker, reader)[0].is_interim


def test_interim_responses_are_charged_and_stop_while_the_user_is_in_debt(
    broker, admin, reader, monkeypatch
):
    admin.alter_user("reader", quota=Quota(bytes_out_per_second=2000))
    stand(broker, reader)
    charge, charged = Throttle.charge, []

    def charge_much_more(throttle, size_bytes):  # as if the user had other connections
        charged.append(size_bytes)
        charge(throttle, size_bytes + 1_000_000)

    monkeypatch.setattr(Throttle, "charge", charge_much_more)
    body, frames = response_to(b"within the rate", broker, reader)
    assert body.is_interim
    assert not response_to(b"over the rate", broker, reader)[0].is_interim
    assert charged[0] == len(frames[0])


def test_the_removal_of_a_right_ends_a_held_fetch(broker, admin, reader):
    rows = [m.FetchPartition("t", b"", 0, 0, 1 << 20)]
    reader.send(m.ApiKey.FETCH, m.FetchRequest(10, 1, 1 << 20, rows, hold_ms=30_000))

    def receive():
        assert not reader.is_silent(20_000)
        return msgspec.msgpack.decode(reader.receive()[0].body, type=m.FetchResponse)

    assert receive().is_interim
    admin.remove_acls(admin.list_acls("reader"))
    final = next(body for body in (receive() for _ in range(10)) if not body.is_interim)
    assert [one.error.code for one in final.results] == [ErrorCode.NOT_AUTHORIZED]


def test_a_reader_may_end_its_holds(broker, reader):
    rows = [m.FetchPartition("t", b"", 0, 0, 1 << 20)]
    reader.send(m.ApiKey.FETCH, m.FetchRequest(10, 1, 1 << 20, rows, hold_ms=30_000))
    assert not reader.is_silent(20_000)
    reader.send(m.ApiKey.FETCH, m.FetchRequest(0, 1, 1, [], hold_ms=m.END_HOLDS))
    until(lambda: not len(broker.core.partitions.readers), timeout_s=10)
