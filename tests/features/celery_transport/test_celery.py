"""Real prefork Celery workers on a broker that requires keys."""

import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from types import SimpleNamespace

import kombu
import pytest
from celery.exceptions import TaskRevokedError

from ringlog.celery import intake, mailboxes
from ringlog.client import Admin, BatchProducer, DeliveryUnknown, InvalidArgument
from ringlog.testing import LocalBroker
from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, collect_garbage, until

pytestmark = pytest.mark.cluster


@pytest.fixture
def shop(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        key = str(broker.add_user("shop", topic="celery*", group="celery*"))
        with Shop(broker, tmp_path, credentials=key) as made:
            yield made


def test_results_retries_queues_and_countdowns(shop):
    waiting = shop.send("add", 1, 2)
    due = time.time() + 2
    shop.send("mark", "later", countdown=2)
    shop.send("mark", "tomorrow", countdown=86_400)
    with shop.worker("one", "-Q", "celery,Mail Out") as worker, shop.broker.admin() as admin:
        assert waiting.get(WAIT_TIMEOUT_S) == 3
        results = [shop.send("add", n, n, queue="Mail Out") for n in range(50)]
        assert [one.get(WAIT_TIMEOUT_S) for one in results] == list(range(0, 100, 2))
        assert shop.send("flaky").get(WAIT_TIMEOUT_S) == 2
        until(lambda: shop.runs("later"))
        assert shop.app.control.inspect(timeout=WAIT_TIMEOUT_S, limit=1).scheduled() == {
            "one@test": []
        }
        assert len(admin.list_scheduled("celery.celery")) == 1
        with BatchProducer(shop.broker.address, **shop.options) as producer:
            producer.send("celery.celery", "no task")
        shop.app.send_task("unknown")
        until(lambda: len(admin.list_dead_letters("celery.celery", "celery.celery")) == 2)
        worker.terminate()
        assert worker.wait(WAIT_TIMEOUT_S) == 0
    (ran,) = shop.runs("later")
    assert ran >= due
    shop.send("add", 0, 0)
    assert shop.app.control.purge() == 2  # with tomorrow's task
    with shop.broker.admin() as admin:
        assert admin.list_scheduled("celery.celery") == []
    assert shop.app.control.purge() == 0


def test_tasks_never_expire_and_finished_ones_are_deleted(shop, monkeypatch):
    def log_start():
        return admin.describe_topic("celery.celery").partitions[0].log_start

    monkeypatch.setattr(intake, "TRIM_INTERVAL_S", 0.05)
    for number in range(3):
        shop.send("add", number, 0)
    with shop.broker.admin() as admin:
        assert admin.describe_topic("celery.celery").config["retention.ms"] == "-1"
        with shop.app.connection() as connection, connection.SimpleQueue("celery") as queue:
            first, _, third = (queue.get(timeout=WAIT_TIMEOUT_S) for _ in range(3))
            first.ack()
            third.ack()
            until(lambda: log_start() == 1)
        assert log_start() == 1
        monkeypatch.undo()
        with shop.app.connection() as connection, connection.SimpleQueue("celery") as queue:
            second = queue.get(timeout=WAIT_TIMEOUT_S)
            assert second.payload[0] == [1, 0]
            second.ack()
        assert log_start() == 3


def test_a_long_task_runs_once_unless_its_worker_is_killed(shop):
    done = str(shop.folder / "done")
    with shop.worker("one") as first:
        result = shop.send("slow", "job", done)
        until(lambda: shop.runs("job"))
        with shop.worker("two"):
            time.sleep(35)  # longer than a group's default session and ack timeouts
            assert len(shop.runs("job")) == 1
            os.killpg(first.pid, signal.SIGKILL)
            until(lambda: len(shop.runs("job")) == 2)
            (shop.folder / "done").touch()
            assert result.get(WAIT_TIMEOUT_S) == "job"


@pytest.mark.parametrize("pool", ["solo", "threads", "gevent"])
def test_an_early_ack_is_stored_before_its_task_runs(shop, pool):
    with shop.worker("one", "-P", pool, "--without-mingle") as worker:
        shop.send("crash", "job")
        worker.wait(WAIT_TIMEOUT_S)
    assert len(shop.runs("job")) == 1
    with shop.broker.admin() as admin:
        assert admin.describe_group("celery.celery").partitions[0].committed == 1


def test_the_queues_of_one_process_leave_no_topics(shop):
    with shop.app.connection() as connection, shop.broker.admin() as admin:
        for name in (f"reply.{kombu.uuid()}", "one@test.celery.pidbox", "celeryev.monitor"):
            queue = kombu.Queue(name, auto_delete=True)(connection)
            connection.Producer().publish(name, name, declare=[queue])
            assert until(queue.get).payload == name
        assert not [one for one in admin.list_topics() if one.startswith("celery.")]


def test_a_warm_shutdown_finishes_running_tasks_and_returns_the_prefetched_ones(shop):
    done = str(shop.folder / "done")
    results = [shop.send("slow", f"job{n}", done) for n in range(6)]
    with shop.worker("one") as first:
        until(lambda: shop.runs("job1"))
        first.terminate()
        time.sleep(1)
        (shop.folder / "done").touch()
        assert first.wait(WAIT_TIMEOUT_S) == 0
    with shop.worker("two"):
        assert [one.get(WAIT_TIMEOUT_S) for one in results] == [f"job{n}" for n in range(6)]
    assert [len(shop.runs(f"job{n}")) for n in range(6)] == [1] * 6


@pytest.mark.parametrize(("task", "size"), [("slow", 0), ("slow_once", 0), ("slow", 900_000)])
def test_a_task_that_starts_as_a_warm_shutdown_begins_runs_once(shop, task, size):
    options = ("-c1", "--without-mingle")
    shop.send(task, "job", str(shop.folder), headers={"padding": "x" * size})
    with shop.worker("one", *options, SHOP_STOPS_AT_FIRST_TASK="1") as first:
        assert first.wait(WAIT_TIMEOUT_S) == 0
    assert len(shop.runs("job")) == 1
    with shop.app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 0


@pytest.mark.parametrize("size", [0, 150_000])
def test_a_warm_shutdown_returns_the_task_of_a_child_that_is_being_recycled(shop, size):
    for name in ("first", "second"):
        shop.send("slow", name, str(shop.folder), headers={"padding": "x" * size})
    options = ("-c1", "--max-tasks-per-child=1", "--without-mingle")
    with shop.worker("one", *options, SHOP_CHILDREN_LINGER="1") as worker:
        until((shop.folder / "leaving").exists)
        time.sleep(0.5)  # the pool begins to send the second task
        worker.terminate()
        time.sleep(1)
        (shop.folder / "may-leave").touch()
        assert worker.wait(WAIT_TIMEOUT_S) == 0
    assert len(shop.runs("first")) == 1
    with shop.app.connection() as connection:
        waiting = connection.default_channel.queue_declare("celery", passive=True).message_count
    assert waiting + len(shop.runs("second")) == 1


def test_revoking_needs_no_worker_and_cancels_a_scheduled_task(shop):
    revoked = [shop.send("mark", "revoked"), shop.send("mark", "revoked", countdown=86_400)]
    for _ in range(2):
        shop.send("mark", "kept", countdown=86_400, task_id="same")
    shop.app.control.revoke([one.id for one in revoked])
    with shop.broker.admin() as admin:
        until(lambda: len(admin.list_scheduled("celery.celery")) == 2)
    with shop.worker():
        for result in revoked:
            with pytest.raises(TaskRevokedError, match="revoked"):
                result.get(WAIT_TIMEOUT_S)
    assert not shop.runs("revoked")


def test_a_revoked_id_can_be_used_again_when_celery_would_forget_it(shop, monkeypatch):
    monkeypatch.setenv("CELERY_WORKER_REVOKE_EXPIRES", "3600")
    for task_id, hours in (("forgotten", 2), ("remembered", 0.5)):
        with monkeypatch.context() as patch:
            earlier = SimpleNamespace(time=lambda hours=hours: time.time() - hours * 3600)
            patch.setattr("ringlog.celery.revocations.time", earlier)
            shop.app.control.revoke(task_id)
    with shop.worker():
        assert shop.send("add", 1, 2, task_id="forgotten", countdown=1).get(WAIT_TIMEOUT_S) == 3
        with pytest.raises(TaskRevokedError):
            shop.send("add", 1, 2, task_id="remembered", countdown=1).get(WAIT_TIMEOUT_S)


def test_stored_bindings_are_followed_until_they_are_removed(shop):
    queue = kombu.Queue("videos", kombu.Exchange("media", "topic"), "video.#")
    with shop.app.connection() as connection:
        queue(connection).queue_declare()
        with BatchProducer(shop.broker.address, **shop.options) as producer:
            producer.send("celery-bindings", "topic", key="no binding")
            producer.send("celery-bindings", "topic", key='[1,"media","video.#","videos"]')
        shop.send("add", 1, 2, exchange="media", routing_key="video.new")
        assert queue(connection).get(no_ack=True).payload[0] == [1, 2]
        queue(connection).queue_unbind()
        with pytest.raises(kombu.exceptions.OperationalError, match="no queue is bound"):
            shop.send("add", 1, 2, exchange="media", routing_key="video.new")


def test_unread_messages_and_transient_queues_are_limited(shop, monkeypatch):
    monkeypatch.setattr(mailboxes, "MAX_MAILBOXES", 3)
    with shop.app.connection(transport_options={"max_unread_bytes": 10_000}) as connection:
        queues = [kombu.Queue(name, exclusive=True)(connection) for name in "abcd"]
        for queue in queues:
            queue.declare()
        with pytest.raises(kombu.exceptions.ChannelError, match="NOT_FOUND"):
            queues[0].queue_declare(passive=True)
        for _ in range(30):
            connection.Producer().publish("x" * 1_000, "b")
        connection.Producer().publish("last", "d")
        until(queues[3].get).requeue()
        assert queues[3].get(no_ack=True).payload == "last"
        assert 0 < queues[1].purge() < 10


def test_the_connection_of_a_thread_that_has_ended_is_freed(shop):
    def request():
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
        transports.append(weakref.ref(shop.app.backend.result_consumer._connection.transport))

    transports = []
    with shop.worker():
        for _ in range(5):
            thread = threading.Thread(target=request)
            thread.start()
            thread.join()
    collect_garbage()
    assert [one() for one in transports] == [None] * 5


def test_a_task_that_was_in_flight_in_a_crash_is_reported_as_unknown(tmp_path):
    with LocalBroker() as broker, Shop(broker, tmp_path, publish_timeout=3_600) as shop:
        shop.send("add", 1, 2)
        os.kill(broker._select(None)[0].pid, signal.SIGSTOP)
        threading.Timer(1, broker.kill).start()
        with pytest.raises(kombu.exceptions.OperationalError) as caught:
            shop.send("add", 1, 2)
        assert isinstance(caught.value, DeliveryUnknown)


def test_workers_and_publishers_follow_a_promotion(tmp_path):
    command = [sys.executable, "-m", "ringlog", "mirror"]
    with (
        LocalBroker() as east,
        LocalBroker() as west,
        Shop(east, tmp_path, standby_servers=west.address) as shop,
        subprocess.Popen(
            [*command, "run", "--source", east.address, "--target", west.address]
        ) as mirror,
    ):
        try:
            with shop.worker(), Admin(west.address) as admin:
                assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
                until(lambda: "celery.celery" in admin.list_topics())
                subprocess.run([*command, "promote", "--target", west.address], check=True)
                assert shop.send("add", 2, 2, priority=5).get(WAIT_TIMEOUT_S) == 4
                until(lambda: shop.app.control.ping(limit=1))
        finally:
            mirror.kill()


@pytest.mark.parametrize(
    "name", ["session_timeout", "priority_steps", "queue_order_strategy", "max_unread_bytes"]
)
def test_an_invalid_option_is_named(name):
    with pytest.raises(InvalidArgument, match=name):
        kombu.Connection("ringlog://", transport_options={name: "soon"}).create_transport()
