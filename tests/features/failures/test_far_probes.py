"""Good records pass a long run of bad ones, or else the consumer says what to do."""

import asyncio
from contextlib import suppress
from itertools import product

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer, RejectRecord
from tests.features.failures.test_long_outages import SCALED, outcome
from tests.features.failures.test_pause_after_failures import running
from tests.features.failures.test_scenarios import always, down, either, http
from tests.features.failures.variants import BATCHES_IN_GATE, RUN_IN_GATE, long
from tests.features.failures.world import FORMS, Scenario, World, virtual_loop
from tests.fixtures.waiting import until
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

RUN = 3_000
GOOD = 100
DEAD_HOST = always(range(RUN), ConnectionError)
GATE_FORMS = {("run", "ordered"), ("batches", "ordered"), ("worker", "shared")}
NO_ORDER = {"retry_order": "continue"}
"""Under key order, healthy keys pass a run with one key without any probe."""


class UntilGoodPass(World):
    """Ends as soon as the records behind the first key's are stored."""

    async def feed_until_finished(self, running):
        scenario = self.scenario
        good = set(range(scenario.first_key_count, scenario.count))
        self._send(range(scenario.count))
        while not good <= set(self.stored):
            assert not running.done()
            assert self.now_s < scenario.patience_s, f"{len(self.stored)} stored"
            await asyncio.sleep(1)


def behind_a_run(error=DEAD_HOST, length=RUN, good=GOOD, **fields):
    fields = {"keys": 10, "patience_s": 25} | fields
    return Scenario(length + good, error, first_key_count=length, **fields)


@pytest.mark.parametrize(
    ("form", "mode"),
    [one if one in GATE_FORMS else long(*one) for one in product(FORMS, ("ordered", "shared"))],
)
def test_healthy_keys_pass_a_dead_host(form, mode):
    world = outcome(behind_a_run(), form, mode, UntilGoodPass)
    assert (len(world.stored), world.out_of_order, world.changed_inputs) == (GOOD, [], 0)
    assert world.calls < GOOD + 20


@pytest.mark.parametrize(
    "fields",
    [
        {"keys": 0},
        long({"keys": 1}),
        {"concurrency": 4},
        long({"good": 1_200, "keys": 300, "patience_s": 35}),
    ],
    ids=str,
)
def test_other_keys_and_handlers(fields):
    world = outcome(behind_a_run(**fields), "async run", kind=UntilGoodPass)
    assert (len(world.stored), world.out_of_order) == (fields.get("good", GOOD), [])


@RUN_IN_GATE
@pytest.mark.parametrize("mode", ["ordered", long("shared")])
def test_their_success_costs_a_tenant_that_is_down_nothing(form, mode):
    scenario = behind_a_run(down(30, http(404), only=range(RUN)), patience_s=60)
    world = outcome(scenario, form, mode)
    assert sorted(world.stored[:GOOD]) == list(range(RUN, RUN + GOOD))
    assert world.dead == []
    assert mode == "shared" or world.out_of_order == []


@RUN_IN_GATE
def test_a_backlog_keeps_its_order_through_renewed_pauses(form):
    world = outcome(Scenario(RUN, down(45), keys=10, settings=SCALED), form)
    assert (world.dead, world.out_of_order, len(world.stored)) == ([], [], RUN)


def test_a_far_probe_that_outlasts_the_pause_blames_no_record():
    settings = NO_ORDER | {"default_pause_ms": 14_000}
    scenario = behind_a_run(good=2, success_s=3, settings=settings, patience_s=50)
    pauses = set()

    class Watched(UntilGoodPass):
        def start(self, consumer, form):
            self.consumer = consumer
            return super().start(consumer, form)

        def _store(self, records, is_batch):
            super()._store(records, is_batch)
            pauses.add(self.consumer.health().since_ms)

    outcome(scenario, "async run", kind=Watched)
    assert len(pauses) == 1, "the pause was renewed, and never ended"


@BATCHES_IN_GATE
def test_a_key_whose_far_probe_failed_is_tried_again(form):
    scenario = behind_a_run(either(DEAD_HOST, down(30)), keys=2, patience_s=60)
    world = outcome(scenario, form, kind=UntilGoodPass)
    assert world.failures[RUN] > 0
    assert world.out_of_order == []


@BATCHES_IN_GATE
def test_a_far_probe_does_not_delay_the_end_of_an_outage(form):
    world = outcome(behind_a_run(down(10)), form)
    assert world.stored[0] >= RUN
    assert world.stored[1] == 0
    assert world.stored_s < 15
    assert (world.dead, world.out_of_order) == ([], [])


@BATCHES_IN_GATE
def test_a_rate_limit_gets_no_far_probes(form):
    world = outcome(behind_a_run(down(40, http(429)), patience_s=60), form)
    assert max(world.failures) < RUN


def test_a_broken_member_gives_its_far_leases_to_one_that_joins():
    settings = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "group_mode": "shared"}

    def fail(record):
        tried.append(record.offset)
        raise ConnectionError

    async def story():
        World(loop, behind_a_run())._send(range(RUN + GOOD))
        async with AsyncConsumer(TOPIC, **settings) as broken:
            failing = asyncio.create_task(broken.run(fail))
            await asyncio.sleep(19)
            async with AsyncConsumer(TOPIC, **settings) as healthy:
                with suppress(TimeoutError):
                    await asyncio.wait_for(healthy.run(stored.append), 5)
        await failing

    tried, stored = [], []
    with virtual_loop(1) as loop:
        loop.delays_ms = (5,)
        loop.run_until_complete(story())
    assert max(tried) >= RUN
    assert len(stored) > RUN


@pytest.mark.parametrize(
    ("settings", "remedy", "error"),
    [
        ({}, {"max_pause_ms": 1_000}, ConnectionError),
        long({"group_mode": "shared"}, {"max_pause_ms": 1_000}, ConnectionError),
        long({}, {}, RejectRecord),
    ],
    ids=["limit", "shared", "reject"],
)
@pytest.mark.parametrize(("length", "size"), [(600, 30_000), long(12_000, 0)])
def test_the_remedy_for_a_run_out_of_reach(broker, caplog, settings, remedy, error, length, size):
    def handler(raised):
        def deliver(record):
            if record.key == b"gone":
                raise raised
            delivered.append(record.key)

        return deliver

    delivered = []
    hosts = [b"%d" % one for one in range(GOOD)]
    settings = settings | {"bootstrap_servers": broker.address, "group_id": GROUP}
    settings |= NO_ORDER | {"max_attempts": 2, "retry_backoff_ms": 60}
    with Admin(broker.address) as admin:
        admin.create_topic("t")
        with BatchProducer(broker.address) as producer:
            keys = [b"gone"] * length + hosts
            producer.send_many("t", [bytes(size)] * len(keys), keys=keys).result()
        with running(Consumer("t", **settings), handler(ConnectionError)) as consumer:
            for advice in ("raise RejectRecord", "ringlog group resume"):
                until(lambda text=advice: text in consumer.health().hint)
                until(lambda text=advice: text in admin.describe_group(GROUP).hint)
                assert advice in caplog.text
        assert delivered == []
        with running(Consumer("t", **settings, **remedy), handler(error)):
            until(lambda: len(delivered) == GOOD and admin.count_dead_letters("t", GROUP) == length)
        assert sorted(delivered) == sorted(hosts)


@pytest.mark.parametrize("form", [long("worker"), "worker batches"])
@pytest.mark.parametrize(
    ("remedy", "error"),
    [({"max_pause_ms": 1_000}, http(503)), ({"retry_order": "key"}, RejectRecord)],
    ids=["limit", "reject"],
)
def test_the_workers_remedy_for_a_run_that_shares_its_key_with_good_records(form, remedy, error):
    scenario = Scenario(105, always(range(100), error), 1, settings=remedy, patience_s=20)
    world = outcome(scenario, form)
    assert (world.dead, world.stored) == (list(range(100)), list(range(100, 105)))
