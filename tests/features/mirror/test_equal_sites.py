"""A standby does not count as caught up while a client could tell it from its primary."""

from contextlib import closing

import pytest

from ringlog.broker.kafka.messages import groups
from ringlog.services.mirror.pairing import Options, join
from ringlog.services.mirror.replication import Replication
from ringlog.services.mirror.sites import Problems
from tests.features.kafka.wire import Wire
from tests.features.mirror.test_reconciling import catch_up, consume, differences, status
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.mirror import Pair, Site
from tests.fixtures.waiting import until


def expire_own_topic(site, name):
    """Return once retention has run on a site."""
    make_topic(site.address, name, 1)
    site.admin.alter_topic(name, {"retention.ms": 1})
    until(lambda: site.admin.describe_topic(name).partitions[0].log_start == 1, "retention")


def test_a_changed_group_setting_is_a_difference(pair):
    first, second = pair.first, pair.second
    consume(first, make_topic(first.address, "orders", 2), "billing", 2)
    catch_up(first.client, second.client)
    first.admin.alter_group("billing", max_attempts=77)
    (text,) = differences(first.client, second.client)
    assert "'billing' has progress or settings that are not copied" in text
    catch_up(first.client, second.client)
    assert second.admin.describe_group("billing").settings["max_attempts"] == 77


def test_a_rate_and_its_removal_are_copied(pair):
    first, second = pair.first, pair.second
    consume(first, make_topic(first.address, "orders", 2), "billing", 2)
    for rate, expected in [("5/s", "5/s"), ("off", None)]:
        first.admin.alter_group("billing", rate=rate)
        catch_up(first.client, second.client)
        assert second.admin.describe_group("billing").settings.get("rate") == expected


def test_a_group_without_offsets_is_copied_compared_and_deleted(tmp_path):
    with Pair(tmp_path, kafka_listen="127.0.0.1:0") as pair:
        first, second = pair.first, pair.second
        consume(first, make_topic(first.address, "orders", 2), "billing", 2)
        catch_up(first.client, second.client)
        with closing(Wire(str(first.broker.server.kafka_endpoint))) as wire:
            row = groups.OffsetDeleteRequestTopic(
                "orders", [groups.OffsetDeleteRequestPartition(0)]
            )
            wire.ask(groups.OffsetDeleteRequest("billing", [row]), groups.OffsetDeleteResponse)
        first.admin.alter_group("billing", max_attempts=77)
        catch_up(first.client, second.client)
        copy = second.admin.describe_group("billing")
        assert (copy.settings["max_attempts"], second.committed("billing")) == (77, {})
        first.admin.alter_group("billing", max_attempts=78)
        assert len(differences(first.client, second.client)) == 1
        first.admin.delete_group("billing")
        catch_up(first.client, second.client)
        assert second.admin.list_groups() == []


def test_a_standby_keeps_records_until_the_primary_expires_them(tmp_path):
    with (
        Site(tmp_path / "first", retention_check_interval_ms=3_600_000) as first,
        Site(tmp_path / "second", retention_check_interval_ms=100) as second,
    ):
        first.admin.create_topic("orders", 1, config={"retention.ms": 1})
        fill(first.address, "orders", 2)
        catch_up(first.client, second.client)
        first.admin.alter_topic("orders", {"retention.ms": None})  # while no mirror runs
        expire_own_topic(second, "own")
        catch_up(first.client, second.client)
        assert second.values("orders") == first.values("orders") == [b"0", b"1"]


def test_records_that_only_the_former_primary_deleted_are_a_difference(pair, mirror_command):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 3)
    catch_up(first.client, second.client)
    first.admin.delete_records("orders", 0, 2)
    pair.lose_first()
    first.start()

    def lacks_only_those():
        found = differences(second.client, first.client)
        return len(found) == 1 and "has deleted the records of orders-0 below offset 2" in found[0]

    with pair.mirror():
        until(lambda: first.record.role == "standby")
        until(lacks_only_those, lambda: differences(second.client, first.client))
    assert status(mirror_command, first)[0] == 1
    first.admin.delete_topic("orders")
    catch_up(second.client, first.client)
    assert first.values("orders") == [b"0", b"1", b"2"]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_failback_is_not_done_while_it_holds_records_aside(pair, is_deleted):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 3)
    catch_up(first.client, second.client)
    fill(first.address, "orders", 1)
    pair.lose_first()
    first.start()
    here, there = second.client.survey(), first.client.survey()
    join(second.client, first.client, here, there, Options())
    with Replication(second.client, first.client, Problems()) as replication:

        def is_put_back():
            here, there = second.client.survey(), first.client.survey()
            copy = there.topics.get("orders")
            if copy and there.ends(copy) == [3]:  # the next step would delete the other topic
                return True
            replication.step(here, there)
            return False

        until(is_put_back)
    assert any("'orders.shared.2' holds" in one for one in differences(second.client, first.client))
    if is_deleted:
        second.admin.delete_topic("orders")
    catch_up(second.client, first.client)
    assert "orders.shared.2" not in first.admin.list_topics()
