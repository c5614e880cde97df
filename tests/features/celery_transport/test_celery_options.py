"""Each option of kombu's Redis transport works or gets one warning."""

import json
import re
import subprocess
import sys
from contextlib import nullcontext

import pytest
from celery import Celery
from kombu.transport import redis

from ringlog.celery.options import NAMES
from ringlog.client import Admin, InvalidArgument
from ringlog.testing import LocalBroker
from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.paths import ROOT
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.cluster

WORKING = {
    "body_encoding",
    "client_name",
    "global_keyprefix",
    "priority_steps",
    "queue_order_strategy",
}

PUBLISHER = """
import json, sys, celery, kombu, ringlog.celery
options = json.loads(sys.argv[2])
app = celery.Celery(broker=sys.argv[1], broker_transport_options=options)
app.conf.task_queues = [kombu.Queue("celery", expires=60, message_ttl=5)]
for _ in range(2):
    with app.connection_for_write() as connection:
        app.send_task("add", connection=connection)
"""


@pytest.fixture
def shop(tmp_path):
    with LocalBroker() as broker, Shop(broker, tmp_path) as made:
        yield made


def test_a_publisher_warns_once_of_each_ignored_setting(shop):
    documented = re.findall(r"^\* ``(\w+)``", redis.__doc__, re.MULTILINE)
    of_redis = {*redis.SentinelChannel.from_transport_options, *documented, "polling_interval"}
    options = dict.fromkeys(of_redis - WORKING, 1) | {"sesion_timeout": 5, "colour": "red"}
    working = {"client_name": "web", "global_keyprefix": "a", "max_retries": 2, "partitions": 2}
    url = f"ringlog://{shop.broker.address}"
    command = [sys.executable, "-c", PUBLISHER, url, json.dumps(options | working)]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stderr
    warned = re.findall(r"^ringlog ignores (?:the )?([\w-]+)", text, re.MULTILINE)
    assert sorted(warned) == sorted([*options, "x-expires", "x-message-ttl"])
    assert "did you mean session_timeout?" in text
    assert text.count("it is unknown") == 2


@pytest.mark.parametrize("keys", [False, True])
@pytest.mark.own_process
def test_a_setting_that_should_protect_tasks_needs_a_key_file(keys, monkeypatch):
    def send(url="ringlog://{}", **settings):
        with Celery(broker=url.format(broker.address), set_as_current=False, **settings) as app:
            app.send_task("charge", retry=False)

    protected = [
        {"broker_use_ssl": {"cert_reqs": 2}},
        {"url": "ringlog://:secret@{}"},
        {"url": "ringlog://{}?ssl_cert_reqs=required"},
        {"broker_transport_options": {"security_protocol": "SSL"}},
        {"broker_transport_options": {"credential": "shop.key"}},
    ]
    with LocalBroker(keys=keys) as broker, Admin() as admin, monkeypatch.context() as patch:
        if keys:
            patch.setenv("RINGLOG_CREDENTIALS", str(broker.credentials))
        for settings in protected:
            with nullcontext() if keys else pytest.raises(InvalidArgument, match="unprotected"):
                send(**settings)
        with pytest.raises(InvalidArgument, match="write global_keyprefix"):
            send(broker_transport_options={"global_key_prefix": "staging"})
        if keys:
            assert len(broker.records("celery.celery")) == len(protected)
        else:
            assert admin.list_topics() == []


def test_the_guide_lists_every_option():
    guide = (ROOT / "docs/reference/celery.md").read_text()
    assert [name for name in NAMES if f"| `{name}` |" not in guide] == []


def test_a_worker_and_its_children_warn_once(shop):
    options = json.dumps({"visibility_timeout": 60, "client_name": "billing"})
    log = shop.folder / "log"
    with shop.worker("one", "--without-mingle", "-f", str(log), SHOP_OPTIONS=options):
        assert shop.send("flaky").get(WAIT_TIMEOUT_S) == 2
        with Admin(shop.broker.address) as admin:
            (member,) = admin.describe_group("celery.celery").members
    assert member.client_id == "billing"
    (line,) = [one for one in log.read_text().splitlines() if "ringlog ignores" in one]
    assert "visibility_timeout" in line
    assert "session_timeout" in line


def test_a_key_prefix_has_fixed_topic_names_that_the_usual_rights_cover(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        key = str(broker.add_user("shop", topic="celery*", group="celery*"))
        with Shop(broker, tmp_path, credentials=key, global_keyprefix="staging:") as shop:
            shop.send("add", 1, 2, ignore_result=True)
            long = {"global_keyprefix": "{Zürich} " * 40}
            with (
                shop.app.connection(transport_options=long) as connection,
                connection.SimpleQueue("Long name " * 20) as queue,
            ):
                queue.put(1, priority=9)
                assert queue.get(timeout=WAIT_TIMEOUT_S).payload == 1
                queue.put(2, priority=9, headers={"eta": "2099-01-01T00:00:00+00:00"})
        with broker.admin() as admin:
            assert "celery-staging-9a45c172.celery" in admin.list_topics()
