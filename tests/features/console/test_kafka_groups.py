"""The console's pages for a group of Kafka clients, whose id may be any text."""

from tests.features.kafka import share
from tests.features.kafka.members import await_coordinator, commit, offsets
from tests.features.kafka.wire import KafkaBroker, batch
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
