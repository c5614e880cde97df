"""The console's pages for a group of Kafka clients, whose id may be any text."""

from ringlog.client import Admin, BatchProducer, Consumer
from tests.features.kafka import share
from tests.features.kafka.members import ConsumerMember, await_coordinator, commit, offsets
from tests.features.kafka.wire import KafkaBroker, batch
from tests.fixtures.clients import read
from tests.fixtures.console import console_for

GROUP = "team/a b?%41"


def test_a_kafka_group_can_be_shown_reset_and_deleted(tmp_path, browser_for):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        await_coordinator(wire, GROUP)
        assert [wire.produce(batch()).error_code for _ in range(3)] == [0, 0, 0]
        assert commit(wire, 1, group=GROUP) == 0
        with console_for(broker.address) as url, browser_for(url) as browser:
            page = browser.wait_for("/groups", GROUP).follow(GROUP)
            assert "2 records behind" in page.text
            browser.open(f"{page.url}/reset", topic="t", to="latest").submit()
            assert offsets(wire, GROUP) == {0: 3}
            assert "Deleted group" in page.follow("Delete").submit(confirm=GROUP).text
            assert offsets(wire, GROUP) == {}


def test_a_share_group_shows_its_member_and_mode(tmp_path, browser_for):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        member = share.leave_one_unfinished(wire)
        with console_for(broker.address) as url, browser_for(url) as browser:
            page = browser.wait_for("/groups/g", member.member_id[:8])
            assert "shared" in page.text
            assert "earliest" in page.text.partition("share.auto.offset.reset")[2]


def test_kafka_members_rule_out_a_pause_and_make_a_redrive_need_force(tmp_path, browser_for):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire, Admin(broker.address) as admin:
        broker.create_topic("t")
        with BatchProducer(broker.address) as producer:
            producer.send_many("t", [b"a", b"b"])
        with Consumer("t", group_id="billing", bootstrap_servers=broker.address) as consumer:
            for record in read(consumer, 2):
                consumer.reject(record, "declined")
        await_coordinator(wire)
        member = ConsumerMember(wire, "member-1")
        member.join()
        member.await_partitions(1)
        assert commit(wire, 1, member=member.id, epoch=member.epoch) == 0
        with console_for(broker.address) as url, browser_for(url) as browser:
            page = browser.wait_for("/groups/g", "member-1")
            assert page.links("Pause") == page.links("Reset offsets") == []

            browser.wait_for("/dead-letters/t/billing", "2 records")
            resend = browser.open("/dead-letters/t/billing/resend", partition=0, offset=0)
            redrive = browser.open("/dead-letters/t/billing/redrive")
            for form, pending in ((resend, 2), (redrive, 1)):
                assert 'name="force"' in form.html
                assert "tick the box that forces it" in form.submit(value="c").text
                assert admin.describe_dead_letters("t", "billing").pending == pending
                assert form.submit(value="c", force="on").status == 200
            assert admin.describe_dead_letters("t", "billing").pending == 0
