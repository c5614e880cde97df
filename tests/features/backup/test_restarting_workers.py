"""Workers that a supervisor keeps restarting during a restore repeat no finished work."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from types import SimpleNamespace

import confluent_kafka as kafka
import pytest

from ringlog.client import Admin, Consumer
from ringlog.client.errors import UnknownTopic
from ringlog.testing import LocalBroker, LocalCluster
from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.waiting import until

KILLED_BEFORE_THE_PROGRESS = """
import os, sys
from ringlog.archive.restore import Restore
from ringlog.tools.cli import main

Restore._finish = lambda *_: os._exit(9)
main(sys.argv[1:])
"""
KEEPS_FINISHED_TASKS = """
from celery.__main__ import main
from ringlog.celery.queues import Queues

Queues.trim = lambda *_: 1
main()
"""
QUIET = ("--without-mingle", "--without-gossip", "--without-heartbeat", "--pool=solo")


def native_worker(mode, servers, done, goes_on):
    options = {"group_id": mode, "group_mode": mode, "bootstrap_servers": servers.address}
    with suppress(UnknownTopic), Consumer("orders", **options) as consumer:
        while goes_on():
            for record in consumer.poll(0.1):
                done.append(record.value)
                consumer.ack(record)


def kafka_worker(protocol, servers, done, goes_on):
    settings = {
        "bootstrap.servers": servers.kafka_address,
        "group.id": protocol,
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
    }
    with closing(kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["orders"])
        while goes_on():
            if (message := consumer.poll(0.1)) is not None and not message.error():
                done.append(message.value())


WORKERS = {
    "ordered": native_worker,
    "shared": native_worker,
    "classic": kafka_worker,
    "consumer": kafka_worker,
}


@contextmanager
def supervised(servers):
    """Yield what each worker has done, and a function that restarts them all."""
    done = {name: [] for name in WORKERS}
    restarts = {name: threading.Event() for name in WORKERS}
    has_ended = threading.Event()

    def supervise(name):
        def goes_on():
            return not (restarts[name].is_set() or has_ended.is_set())

        while not has_ended.wait(0.1):
            WORKERS[name](name, servers, done[name], goes_on)
            restarts[name].clear()

    def restart():
        for event in restarts.values():
            event.set()
        until(lambda: not any(event.is_set() for event in restarts.values()))

    with ThreadPoolExecutor(len(WORKERS)) as pool:
        running = [pool.submit(supervise, name) for name in WORKERS]
        try:
            yield done, restart
        finally:
            has_ended.set()
            for one in running:
                one.result()


def back_up_finished_and_waiting_work(site):
    with (
        LocalBroker(object_store=site.url) as old,
        Admin(old.address) as admin,
        Shop(old, site.folder) as shop,
    ):
        old.produce("orders", *["finished"] * 20)
        shop.send("mark", "finished", ignore_result=True)
        program = (sys.executable, "-c", KEEPS_FINISHED_TASKS)
        with supervised(old) as (done, _), shop.worker("old", *QUIET, program=program) as celery:
            until(lambda: all(len(one) == 20 for one in done.values()) and shop.runs("finished"))
            until(lambda: admin.describe_group("celery.celery").lag == 0)
            celery.terminate()
            celery.wait()
        old.produce("orders", "waiting")
        shop.send("mark", "waiting", ignore_result=True)
        site.now(old)
        assert len(old.records("celery.celery")) == 2


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "start",
    [
        pytest.param(LocalBroker, id="standalone"),
        pytest.param(
            partial(LocalCluster, 3), id="cluster", marks=[pytest.mark.cluster, pytest.mark.long]
        ),
    ],
)
def test_native_kafka_and_celery_workers_repeat_nothing(site, start):
    back_up_finished_and_waiting_work(site)
    with (
        start() as new,
        Admin(new.address) as admin,
        Shop(SimpleNamespace(address=new.address.split(",")[0]), site.folder) as shop,
        supervised(new) as (done, restart),
    ):

        def all_wait():
            stable = {one.group_id for one in admin.list_groups() if one.state == "stable"}
            return stable >= {*WORKERS, "celery.celery"}

        def problems():
            return " ".join(one.text for one in admin.cluster_status().problems)

        words = ["restore", "--from", site.url, "--target", new.address]
        killed = subprocess.run(
            [sys.executable, "-c", KILLED_BEFORE_THE_PROGRESS, *words], check=False
        )
        assert killed.returncode == 9
        until(lambda: "run the same ringlog restore again" in problems())
        with Consumer("orders", group_id="late", bootstrap_servers=new.address) as consumer:
            until(lambda: consumer.poll(0.1) or "being restored" in consumer.health().why)
            assert consumer.health().state == "waiting"
        with shop.worker("killed", *QUIET):
            restart()
            until(all_wait)
        with shop.worker("restarted", *QUIET):
            restart()
            until(all_wait)
            assert not any(done.values())
            assert not shop.runs("waiting")
            site.restore(new, gap=None)
            until(lambda: all(done.values()) and shop.runs("waiting"), lambda: done)
        until(lambda: "restore" not in problems())
    assert done == {name: [b"waiting"] for name in WORKERS}
    assert len(shop.runs("finished")) == 1
