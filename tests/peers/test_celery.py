"""Real prefork Celery workers on a broker that requires keys. Run with `tools/test peers`."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

import pytest

from ringlog.celery import intake
from ringlog.client import BatchProducer
from tests.fixtures.paths import ROOT
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.peers.celery_app import make_app

pytestmark = [pytest.mark.peers, pytest.mark.cluster]


class Shop:
    def __init__(self, broker, folder):
        self.broker, self.folder, self.url = broker, folder, f"ringlog://{broker.address}"
        self.key = str(broker.add_user("shop", topic="celery*", group="celery*"))
        self.app = make_app(self.url, folder, credentials=self.key)

    def send(self, name, *arguments, **options):
        return self.app.tasks[name].apply_async(arguments, **options)

    def runs(self, name):
        path = self.folder / name
        return list(map(float, path.read_text().split())) if path.exists() else []

    @contextmanager
    def worker(self, name="one", *options):
        variables = {"SHOP_URL": self.url, "SHOP_FOLDER": str(self.folder)}
        variables |= {"RINGLOG_CREDENTIALS": self.key, "C_FORCE_ROOT": "1"}
        words = ("-A", "tests.peers.celery_app", "worker", "-c2", "-n", f"{name}@test", *options)
        process = subprocess.Popen(
            [sys.executable, "-m", "celery", *words],
            cwd=ROOT,
            env=os.environ | variables,
            start_new_session=True,
        )
        try:
            until(lambda: self.app.control.ping([f"{name}@test"], timeout=1))
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture
def shop(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        made = Shop(broker, tmp_path)
        yield made
        made.app.close()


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
        with BatchProducer(shop.broker.address, credentials=shop.key) as producer:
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
