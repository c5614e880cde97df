"""The recipes of the guide do what it says, at the price that it names."""

import ast
import asyncio
import re
from functools import partial
from types import SimpleNamespace

import httpx
import pytest

from ringlog.client import Admin, BadRecords, Consumer
from tests.features.failures.test_long_outages import outcome
from tests.features.failures.test_scenarios import Declined, down, either, http, refused
from tests.features.failures.variants import BATCHES_IN_GATE, RUN_IN_GATE, long
from tests.features.failures.world import Scenario, World
from tests.fixtures.clients import make_topic
from tests.repo.source_tree import ROOT

GUIDE = (ROOT / "docs/guides/failures.md").read_text()
RECIPES = re.findall(r"```py\n(.*?)```", GUIDE, re.DOTALL)


def settings_of(recipe):
    call = ast.parse(recipe).body[0].items[0].context_expr
    return {one.arg: eval(ast.unparse(one.value)) for one in call.keywords}


DATABASE, HOSTS, MUST_END = map(settings_of, RECIPES[2:])


def running(recipe, **names):
    """Return a world whose handler is the function in this recipe."""

    class Running(World):
        def start(self, consumer, _form):
            scope = {name: make(self) for name, make in names.items()}
            exec(recipe, scope)
            if "write" in scope:
                return asyncio.create_task(consumer.run_batches(scope["write"]))

            def handle(record):
                record.value["type"] = "order" if record.offset % 2 else "click"
                scope["handle"](record)
                self.stored.append(record.offset)

            return asyncio.create_task(consumer.run(handle))

    return Running


def test_a_handler_that_skips_events_loses_no_order_to_http_500():
    def api(world):
        transport = httpx.MockTransport(lambda _: httpx.Response(500 if world.now_s < 25 else 200))
        return httpx.Client(base_url="http://127.0.0.1", transport=transport)

    world = outcome(Scenario(40, down(0), patience_s=90), "", kind=running(RECIPES[0], api=api))
    assert sorted(world.stored) == list(range(40))
    assert world.ended_s > 25


def test_the_other_tenants_pass_the_records_that_a_batch_handler_names():
    class TenantDown(ConnectionError):
        tenant = b"0"

    stored_s = {}

    def store(world):
        def insert(records):
            if world.now_s < 20 and any(one.key == TenantDown.tenant for one in records):
                raise TenantDown
            world.stored += [one.offset for one in records]
            stored_s.update((one.key, world.now_s) for one in records)

        return SimpleNamespace(insert=insert)

    names = {"store": store, "TenantDown": lambda _: TenantDown, "BadRecords": lambda _: BadRecords}
    world = outcome(Scenario(40, down(0), 4, patience_s=90), "", kind=running(RECIPES[1], **names))
    assert (sorted(world.stored), world.out_of_order) == (list(range(40)), [])
    assert stored_s.pop(TenantDown.tenant) >= 20
    assert max(stored_s.values()) < 3


@RUN_IN_GATE
@pytest.mark.parametrize("only", [None, long(range(0, 60, 5))], ids=["all", "a fifth"])
def test_a_database_outage_costs_no_record_and_no_order(form, only):
    scenario = Scenario(60, down(360, refused, only=only), 7, settings=DATABASE, patience_s=460)
    world = outcome(scenario, form)
    assert (world.dead, world.out_of_order) == ([], [])


@BATCHES_IN_GATE
def test_a_record_that_keeps_timing_out_holds_up_its_key(form):
    error = down(400, TimeoutError, only=[0])
    world = outcome(Scenario(6, error, 2, settings=DATABASE, patience_s=510), form)
    assert world.stored == [1, 3, 5, 0, 2, 4]


@RUN_IN_GATE
def test_hosts_get_five_minutes(form):
    error = either(down(400, refused, only=[5, 25]), down(240, refused, only=[15]))
    world = outcome(Scenario(30, error, 30, settings=HOSTS, concurrency=8, patience_s=700), form)
    assert (world.dead, world.stored[-1]) == ([5, 25], 15)


@RUN_IN_GATE
@pytest.mark.parametrize(
    "error", [refused, long(Declined), long(http(404)), http(429), long(http(503))]
)
def test_a_test_ends_whatever_the_error(form, error):
    scenario = Scenario(60, down(60, error), settings=MUST_END, patience_s=4)
    assert len(outcome(scenario, form).dead) == 60


def test_the_last_recipe_returns_as_printed(broker):
    not_found = http(404)()

    def handle(_record):
        raise not_found

    make_topic(broker.address, "orders", 3)
    consumer = partial(Consumer, bootstrap_servers=broker.address)
    exec(RECIPES[-1], {"Consumer": consumer, "handle": handle})
    with Admin(broker.address) as admin:
        assert admin.count_dead_letters("orders", "job") == 3
