"""A consumer that has slowed down neither stalls nor wastes time on its long queue."""

import asyncio
import urllib.error

import pytest

from ringlog.client.fetch.sorted_records import SortedRecords
from ringlog.client.group.dispatch import prefetching
from ringlog.client.group.member import GroupCore
from tests.features.failures.test_long_outages import outcome
from tests.features.failures.test_scenarios import always, down
from tests.features.failures.test_situations import Watched
from tests.features.failures.world import Scenario


class BesideATimeout(Watched):
    """Record 0 times out after 2 s. The others come at its second call, and take 2 ms."""

    most_blocks = 0

    def start(self, consumer, _form):
        self.consumer = consumer
        return asyncio.create_task(consumer.run(self.handle, self.scenario.concurrency))

    async def handle(self, record):
        if record.value["number"] == 0:
            await asyncio.sleep(2)
            raise TimeoutError
        await asyncio.sleep(0.002)
        (deliveries,) = self.consumer._group.core.in_flight.partitions.values()
        self.most_blocks = max(self.most_blocks, len(deliveries.blocks))
        self._store([record], is_batch=False)


def beside_a_timeout(**settings):
    scenario = Scenario(
        1_500, down(0), first_key_count=1, sent_at_s=lambda at: at and 4, patience_s=5, **settings
    )
    return outcome(scenario, "async run", kind=BesideATimeout)


def test_the_read_ahead_is_not_refilled_record_by_record(monkeypatch):
    """Each take makes a block, and each call visits all blocks."""
    monkeypatch.setattr(prefetching, "READ_AHEAD_RECORDS", 500)
    world = beside_a_timeout(keys=100)
    assert len(world.stored) > 200
    assert world.most_blocks < 20


def test_idle_handlers_do_not_sort_a_record_twice(monkeypatch):
    sorted_offsets = []
    add = SortedRecords.add

    def counted(records, entry):
        sorted_offsets.append(entry.record.offset)
        add(records, entry)

    monkeypatch.setattr(SortedRecords, "add", counted)
    world = beside_a_timeout(keys=2, concurrency=4)
    assert len(world.stored) > 200
    assert world.out_of_order == []
    assert len(sorted_offsets) < len(set(sorted_offsets)) + 10


@pytest.mark.parametrize("form", ["run", "async run"])
def test_queued_records_start_when_a_hold_ends(form, monkeypatch):
    """A full output or a pending event holds up the handlers, and no new record comes after it."""

    class Held(Watched):
        def start(self, consumer, form):
            def wake():
                with consumer._changed:
                    consumer._changed.notify_all()

            def may_begin(core, now_ms):
                return not (len(self.failures) >= 2 and self.now_s < 3) and usual(core, now_ms)

            usual = GroupCore.may_begin
            monkeypatch.setattr(GroupCore, "may_begin", may_begin)
            self.loop.call_later(3.1, wake)
            return super().start(consumer, form)

    def refusal():
        return urllib.error.HTTPError("/", 429, "", {"Retry-After": "300"}, None)

    scenario = Scenario(6, always([0, 1, 3, 4, 5], refusal), keys=6, patience_s=5)
    assert outcome(scenario, form, kind=Held).stored == [2]
