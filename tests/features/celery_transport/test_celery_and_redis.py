"""Restarts, stalls and routing, with the same expectations on ringlog and on Redis."""

import json
import os
import signal
import sys
import time
from contextlib import suppress

import pytest
import redis
from celery.exceptions import TaskRevokedError
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from ringlog.client import Admin, DeliveryExpired
from ringlog.testing import LocalBroker
from ringlog.tools.bench.peers.brokers import redis_server
from ringlog.tools.launch.ports import free_port
from tests.features.celery_transport.celery_app import make_app
from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.cluster

SESSION_S = 3


@pytest.fixture(
    params=["ringlog", pytest.param("redis", marks=pytest.mark.peers)],
    ids=["on_ringlog", "on_redis"],
)
def shop(request, tmp_path):
    server = LocalBroker() if request.param == "ringlog" else redis_server(tmp_path)
    with server, Shop(server, tmp_path, request.param, session_timeout=SESSION_S) as made:
        yield made


def stranger(shop, **options):
    """Return a connection that shares nothing with the others, as its options differ."""
    return shop.app.connection_for_write(transport_options={"publish_timeout": 31, **options})


def receive(connection, queues, count):
    bodies = []
    with connection.Consumer(queues, callbacks=[lambda body, _: bodies.append(body)], no_ack=True):
        while len(bodies) < count:
            connection.drain_events(timeout=WAIT_TIMEOUT_S)
    return bodies


@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        pytest.param("threads", marks=pytest.mark.long),
        pytest.param("gevent", marks=pytest.mark.long),
    ],
)
def test_a_stalled_worker_repeats_no_task(shop, pool):
    names = [f"job{number}" for number in range(6)]
    results = [shop.send("slow_once", name, str(shop.folder / "done")) for name in names]
    with shop.worker("one", "-P", pool) as first:
        until(lambda: shop.was_received(results[2]) and shop.runs("job1"))
        time.sleep(2)  # the acks of the two running tasks are stored
        os.killpg(first.pid, signal.SIGSTOP)
        (shop.folder / "done").touch()
        with shop.worker("two", "-P", "solo"):
            time.sleep(SESSION_S)
            until(lambda: shop.is_redis or all(map(shop.runs, names)))
            os.killpg(first.pid, signal.SIGCONT)
            assert [one.get(WAIT_TIMEOUT_S) for one in results] == names
            time.sleep(1)
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
    assert [len(shop.runs(name)) for name in names] == [1] * 6


def test_an_outage_fails_delay_and_the_worker_outlasts_it(shop):
    with shop.worker():
        shop.send("mark", "before", ignore_result=True)
        until(lambda: shop.runs("before"))
        if shop.is_redis:  # kombu's Redis transport ends the worker if an ack is cut off
            with redis.Redis.from_url(shop.url) as client:
                until(lambda: not client.hlen("unacked"))
        shop.kill_broker()
        time.sleep(0.5)
        for countdown in (1, None):
            with pytest.raises(OperationalError) as caught:
                shop.send("mark", "refused", countdown=countdown, ignore_result=True)
            assert shop.is_redis or isinstance(caught.value, DeliveryExpired)
        shop.start_broker()
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
        until(lambda: shop.app.control.ping(limit=1))
    assert not shop.runs("refused")


def test_work_continues_after_everything_is_deleted(shop):
    with shop.worker():
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
        if shop.is_redis:
            with redis.Redis.from_url(shop.url) as client:
                client.flushall()
        else:
            with Admin(shop.broker.address) as admin:
                for topic in admin.list_topics():
                    if topic.startswith("celery"):
                        admin.delete_topic(topic)
        assert shop.send("add", 2, 2).get(WAIT_TIMEOUT_S) == 4
        until(lambda: shop.app.control.ping(limit=1))


def test_a_revocation_outlasts_a_rolling_deployment(shop):
    result = shop.send("mark", "revoked", queue="mail")
    with shop.worker("old", "-P", "solo"):
        until(lambda: shop.app.control.revoke(result.id, reply=True, limit=1))
        with shop.worker("new", "-P", "solo", "-Q", "mail"), pytest.raises(TaskRevokedError):
            result.get(WAIT_TIMEOUT_S)
    assert not shop.runs("revoked")


def test_a_busy_worker_leaves_tasks_to_an_idle_one(shop):
    options = ("-P", "solo", "-c1", "--prefetch-multiplier=1", "-Q", "video,mail")
    never = str(shop.folder / "never")
    with shop.worker("one", *options):
        shop.send("slow", "video", never, queue="video")
        until(lambda: shop.runs("video"))
        result = shop.send("add", 1, 2, queue="mail")
        with shop.worker("two", *options):
            assert result.get(WAIT_TIMEOUT_S) == 3
            assert shop.send("add", 2, 2, queue="mail", priority=7).get(WAIT_TIMEOUT_S) == 4


@pytest.mark.parametrize("pool", ["prefork", pytest.param("threads", marks=pytest.mark.long)])
def test_a_worker_without_prefetch_takes_only_what_it_can_start(shop, pool):
    log = shop.folder / "log"
    with shop.worker("one", "-P", pool, "-c1", "--disable-prefetch", "-f", str(log)):
        shop.send("slow_once", "long", str(shop.folder / "done"))
        until(lambda: shop.runs("long"))
        results = [shop.send("add", number, 0) for number in range(3)]
        time.sleep(1.5)
        assert not any(map(shop.was_received, results))
        with shop.app.connection() as other, other.SimpleQueue("celery") as queue:
            taken = queue.get(timeout=WAIT_TIMEOUT_S)
            taken.ack()
        (shop.folder / "done").touch()
        rest = [one for one in results if one.id != taken.headers["id"]]
        assert len([one.get(WAIT_TIMEOUT_S) for one in rest]) == 2
    assert "disable_prefetch" not in log.read_text()


def test_a_worker_reloads_on_sighup(shop):
    script = shop.folder / "run_celery.py"  # `python -m celery` cannot start itself again
    script.write_text("from celery.__main__ import main\nmain()\n")
    variables = {}
    if not shop.is_redis:
        variables["SHOP_HAS_CLIENTS"] = shop.broker.address
        with Admin(shop.broker.address) as admin:
            admin.create_topic("audit", 1)
    program = (sys.executable, str(script))
    with shop.worker("one", "-c1", "--without-mingle", program=program, **variables) as worker:
        for starts in (2, 3):
            worker.send_signal(signal.SIGHUP)
            until(lambda starts=starts: len(shop.runs("ready-one@test")) == starts)
            assert shop.send("add", starts, 0).get(WAIT_TIMEOUT_S) == starts
    if not shop.is_redis:
        with Admin(shop.broker.address) as admin:
            assert admin.describe_topic("audit").partitions[0].log_end >= 2


def test_a_publisher_tries_each_broker_url(shop):
    scheme = shop.url.partition(":")[0]
    urls = [f"{scheme}://127.0.0.1:{free_port()}" for _ in range(2)] + [shop.url]
    with make_app(";".join(urls), shop.folder) as app:
        sent = app.tasks["add"].apply_async((1, 2), ignore_result=True)
    with shop.app.connection() as connection, connection.SimpleQueue("celery") as queue:
        assert queue.get(timeout=WAIT_TIMEOUT_S).headers["id"] == sent.id


def test_workers_and_publishers_move_to_the_second_broker_url(shop):
    folder = shop.folder / "second"
    folder.mkdir()
    with redis_server(folder) if shop.is_redis else LocalBroker() as second:
        urls = f"{shop.url};{shop.url.partition(':')[0]}://{second.address}"
        with (
            make_app(urls, shop.folder) as app,
            shop.worker("one", "-P", "solo", "--without-mingle", SHOP_URL=urls),
        ):
            app.tasks["mark"].apply_async(("before",), ignore_result=True)
            until(lambda: shop.runs("before"))
            shop.kill_broker()
            time.sleep(0.5)
            app.tasks["mark"].apply_async(("after",), ignore_result=True)
            until(lambda: shop.runs("after"))


def test_a_key_prefix_separates_tasks_control_commands_and_revocations(shop):
    options = {"global_keyprefix": "staging:"}
    with (
        make_app(shop.url, shop.folder, **options) as staging,
        make_app(shop.url, shop.folder, global_keyprefix="production:") as production,
    ):
        result = production.tasks["add"].delay(1, 2)
        staging.control.revoke(result.id)
        with shop.worker("staging", "-P", "solo", SHOP_OPTIONS=json.dumps(options)):
            assert staging.tasks["add"].delay(2, 2).get(WAIT_TIMEOUT_S) == 4
            assert not shop.was_received(result)
            assert until(lambda: staging.control.ping(limit=1)) == [
                {"staging@test": {"ok": "pong"}}
            ]
            assert production.control.ping() == shop.app.control.ping() == []
        options = {"global_keyprefix": "production:"}
        with shop.worker("production", "-P", "solo", SHOP_OPTIONS=json.dumps(options)):
            assert result.get(WAIT_TIMEOUT_S) == 3


@pytest.mark.parametrize("other", ["", "site.", "Site:"])
def test_a_key_prefix_separates_bindings_and_events(shop, other):
    exchange = Exchange("shop")
    events = []
    with (
        stranger(shop, global_keyprefix="site:") as ours,
        stranger(shop, global_keyprefix=other) as theirs,
    ):
        queue = Queue("billing", exchange, "paid")
        queue(ours).declare()
        Queue("billing", exchange, "refunded")(theirs).declare()
        theirs.Producer(exchange=exchange).publish("theirs", "paid")
        ours.Producer(exchange=exchange).publish("ours", "paid")
        assert queue(theirs).queue_declare().message_count == 0
        assert receive(ours, [queue], 1) == ["ours"]

        receiver = shop.app.events.Receiver(ours, handlers={"*": events.append})
        with receiver.consumer_context(wakeup=False) as (connection, _, _):
            with suppress(TimeoutError):
                while True:
                    connection.drain_events(timeout=1)  # Redis subscribes only now
            for sender, name in ((theirs, "theirs"), (ours, "ours")):
                with shop.app.events.Dispatcher(sender) as dispatcher:
                    dispatcher.send(f"site-{name}")
            while not events:
                connection.drain_events(timeout=WAIT_TIMEOUT_S)
    assert [one["type"] for one in events] == ["site-ours"]


@pytest.mark.parametrize(("kind", "key"), [("direct", "order.paid"), ("topic", "order.*")])
def test_a_publisher_follows_bindings_that_it_did_not_declare(shop, kind, key):
    exchange = Exchange("shop", kind)
    billing, audit = (Queue(name, exchange, key) for name in ("billing", "audit"))
    with shop.app.connection() as reader, stranger(shop) as writer:
        publish = writer.Producer(exchange=exchange).publish
        billing(reader).declare()
        publish(1, "order.paid")
        publish(2, "user.added")
        audit(reader).declare()
        publish(3, "order.paid")
        assert receive(reader, [billing], 2) == [1, 3]
        assert receive(reader, [audit], 1) == [3]
        audit(reader).delete()
        publish(4, "order.paid")
        assert audit(reader).queue_declare().message_count == 0
        assert receive(reader, [billing], 1) == [4]


@pytest.mark.parametrize("exchange", ["", "shop"])
def test_an_auto_delete_queue_is_shared(shop, exchange):
    queue = Queue("jobs", Exchange(exchange), "jobs", auto_delete=True)
    with stranger(shop) as writer:
        for number in (1, 2):
            writer.Producer().publish(number, "jobs", exchange=exchange, declare=[queue])
    for number in (1, 2):
        with stranger(shop, publish_timeout=40 + number) as reader:
            assert receive(reader, [queue], 1) == [number]


def test_each_reader_of_a_named_broadcast_gets_a_copy(shop):
    queue = Broadcast("news", queue="headlines")
    bodies = []
    with shop.app.connection() as one, stranger(shop) as two:
        for reader in (one, two):
            reader.Consumer([queue], callbacks=[lambda body, _: bodies.append(body)]).consume()
            with suppress(TimeoutError):
                while True:
                    reader.drain_events(timeout=1)  # Redis subscribes only now
        one.Producer(exchange=queue.exchange).publish(1)
        one.drain_events(timeout=WAIT_TIMEOUT_S)
        two.drain_events(timeout=WAIT_TIMEOUT_S)
    assert bodies == [1, 1]


def test_a_fanout_reaches_durable_and_transient_queues(shop):
    transient = Broadcast("news")
    queues = [transient, Queue("archive", transient.exchange)]
    bodies = []
    with shop.app.connection() as one, shop.app.connection() as two, stranger(shop) as writer:
        for reader, queue in zip((one, two), queues, strict=True):
            reader.Consumer([queue], callbacks=[lambda body, _: bodies.append(body)]).consume()
            with suppress(TimeoutError):
                while True:
                    reader.drain_events(timeout=1)  # Redis subscribes only now
        writer.Producer(exchange=transient.exchange).publish(1, headers={"task": "add"})
        one.drain_events(timeout=WAIT_TIMEOUT_S)
        two.drain_events(timeout=WAIT_TIMEOUT_S)
    assert bodies == [1, 1]


@pytest.mark.parametrize(
    ("options", "order"),
    [
        ({}, [2, 0, 1, 5, 3, 4, 7, 6, 9]),
        pytest.param(
            {"priority_steps": list(range(10))}, [0, 1, 2, 3, 4, 5, 6, 7, 9], marks=pytest.mark.long
        ),
    ],
)
@pytest.mark.parametrize("exclusive", [False, True])
def test_priorities(shop, options, order, exclusive):
    queue = Queue("jobs", exclusive=exclusive)
    with stranger(shop, **options) as connection:
        for priority in (9, 5, 2, 7, 3, 0, 6, 4, 1):
            connection.Producer().publish(priority, "jobs", priority=priority, declare=[queue])
        assert queue(connection).queue_declare().message_count == 9
        assert receive(connection, [queue], 9) == order


def test_queues_are_read_in_sorted_order(shop):
    with stranger(shop, queue_order_strategy="sorted") as connection:
        for name in "bababa":
            connection.Producer().publish(name, name, declare=[Queue(name)])
        assert receive(connection, [Queue("b"), Queue("a")], 6) == list("aaabbb")
