"""`ringlog worker --output`, and the rights that an output needs."""

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, NotAuthorized
from tests.features.worker.test_worker import Shop
from tests.features.worker.test_worker_jobs import log_of
from tests.fixtures.clients import make_topic
from tests.fixtures.secured import SecuredBroker

FUNCTIONS = """
from ringlog.client import Output

def double(order: Order):
    yield order
    if order.total < 0:
        raise ValueError("negative")
    yield order

async def double_async(order: Order):
    for one in double(order):
        yield one

def double_each(orders: list[Order]):
    return [double(order) for order in orders]

def reuse(order: Order):
    line = {}
    for line["total"] in (order.total, 0):
        yield line

def copy(order: Order | None):
    return Output(order)

def largest_first(orders: list[Order]):
    return sorted(orders, key=lambda order: -order.total)
"""


@pytest.fixture
def shop(tmp_path, address):
    made = Shop(tmp_path, address)
    with (tmp_path / "shop.py").open("a") as module:
        module.write(FUNCTIONS)
    return made


@pytest.mark.parametrize(
    "command",
    ["double --processes=2 --mode=shared", "double_async --concurrency=4", "double_each --batch=4"],
)
def test_worker_stores_the_outputs_of_good_records_once(shop, command):
    shop.send(*({"total": total} for total in (0, 1, -1, 2, "invalid", 3, 4)))
    make_topic(shop.address, output := f"{shop.name}-out")
    options = ("--output", output, "--max-attempts=2", "--retry-backoff=0.01", "--until-end")
    with shop.worker(*command.split(), *options) as process:
        log_of(process)
    with Consumer(bootstrap_servers=shop.address, value_deserializer="json") as reader:
        totals = [record.value["total"] for record in reader.replay(output)]
    assert sorted(totals) == sorted(2 * [0, 1, 2, 3, 4])
    assert shop.dead_letters() == 2


@pytest.mark.parametrize(
    ("function", "hint"), [("double", "add --output TOPIC"), ("double_each", "add --batch 500")]
)
def test_function_that_needs_an_option_is_refused(shop, function, hint):
    with shop.worker(function) as process:
        assert hint in log_of(process, code=2)


def outputs_of(shop, *command, code=0, config=None):
    """Return the worker's log, and the key and value of each output."""
    with Admin(shop.address) as admin:
        admin.create_topic(output := f"{shop.name}-out", config=config)
    with shop.worker(*command, "--output", output, "--until-end") as process:
        log = log_of(process, code=code)
    with Consumer(bootstrap_servers=shop.address, value_deserializer="json") as reader:
        return log, [(record.key, record.value) for record in reader.replay(output)]


def send_with_keys(shop, *values):
    make_topic(shop.address, shop.name)
    with BatchProducer(shop.address, value_serializer="json") as producer:
        for key, value in enumerate(values):
            producer.send(shop.name, value, key=key, partition=0)


def test_worker_sends_what_was_yielded(shop):
    send_with_keys(shop, {"total": 5})
    assert outputs_of(shop, "reuse")[1] == [(b"0", {"total": 5}), (b"0", {"total": 0})]


def test_worker_passes_a_deletion_on(shop):
    send_with_keys(shop, None)
    assert outputs_of(shop, "copy", config={"cleanup.policy": "compact"})[1] == [(b"0", None)]


def test_worker_refuses_a_sorted_batch(shop):
    send_with_keys(shop, *({"total": total} for total in range(4)))
    log, outputs = outputs_of(shop, "largest_first", "--batch=4", code=2)
    assert ("does not say its key" in log, outputs) == (True, [])


def test_worker_refuses_its_own_topic_as_output(shop):
    shop.send({"total": 1})
    with shop.worker("copy", "--output", shop.name, "--until-end") as process:
        assert "also an input" in log_of(process, code=2)


FLASK = """
import dataclasses, flask

app = flask.Flask("shop")

@dataclasses.dataclass
class Row:
    total: int

@app.teardown_appcontext
def expire(_error):
    for row in flask.g.get("rows", ()):
        del row.total

def lifespan():
    with app.app_context():
        yield

def store(order: Order):
    flask.g.rows = [Row(order.total)]
    return flask.g.rows[0]

async def store_async(order: Order):
    return store(order)

def store_each(orders: list[Order]):
    return [Output(store(order), key="0") for order in orders]
"""


@pytest.mark.parametrize("command", ["store", "store_async", "store_each --batch=2"])
def test_flask_result_is_serialized_before_the_teardown(shop, command):
    with (shop.folder / "shop.py").open("a") as module:
        module.write(FLASK)
    send_with_keys(shop, {"total": 5})
    _, outputs = outputs_of(shop, *command.split(), "--lifespan=shop:lifespan")
    assert outputs == [(b"0", {"total": 5})]


def test_output_needs_only_the_rights_on_the_group_and_the_topics(tmp_path):
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("in")
        admin.create_topic("out")
        with BatchProducer(broker.address, credentials=broker.admin_key) as producer:
            producer.send("in", b"x")
        key = broker.add_user("app", "read", topic="in", group="stage")
        admin.allow("app", "describe", topic="out")
        connection = {"bootstrap_servers": broker.address, "credentials": key}

        def run():
            with Consumer("in", group_id="stage", max_attempts=1, **connection) as consumer:
                consumer.run(lambda record: record.value, until_end=True, output="out")

        with pytest.raises(NotAuthorized):
            run()
        admin.allow("app", "read,write", topic="out")
        run()
        with Consumer(**connection) as reader:
            assert [record.value for record in reader.replay("out")] == [b"x"]
        with (
            BatchProducer(transactional_id="other.__output-0", **connection) as stranger,
            pytest.raises(NotAuthorized),
            stranger.transaction() as tx,
        ):
            tx.send("out", b"y")
