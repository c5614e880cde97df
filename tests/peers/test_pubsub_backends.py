"""The Pulsar, RabbitMQ and Kafka backends against real servers. Run with `tools/test peers`."""

import gc
import json
import signal
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

import pika
import pytest

from ringlog.pubsub import get_pubsub
from ringlog.pubsub.backends.kafka import KafkaBackend
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.pubsub import servers
from tests.features.pubsub.conformance import Job, assert_drained, poll, receive, send, take
from tests.features.pubsub.test_outside_backends import OutsideConformance
from tests.fixtures.waiting import until

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
    import kafka  # uses deprecated parts of importlib.resources
    from kafka.coordinator.assignors.range import RangePartitionAssignor

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(1800)]


class TestPulsar(OutsideConformance):
    server = servers.class_fixture(servers.pulsar)

    def admin(self, config, path):
        with closing(HTTPConnection(config["pulsar_admin_url"].removeprefix("http://"))) as web:
            web.request("GET", f"/admin/v2/{path}")
            return json.load(web.getresponse())

    def test_topic_names(self, pubsub):
        assert pubsub.map_topic("q0/tg/metrics/stats") == "non-persistent://tg/metrics/stats"
        assert pubsub.map_topic("q1/tg/flow/x") == "persistent://tg/flow/x"
        assert pubsub.map_topic("q2/tg/config/push") == "persistent://tg/config/push.q2"
        assert pubsub.map_topic("request:tg:x") == "persistent://tg/request/x.request"

    def test_tenant_namespace_and_subscription_are_pulsars_own(self, pubsub, config, name):
        topic = f"q1/{name}/orders/new"
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))
        assert self.admin(config, f"namespaces/{name}") == [f"{name}/orders"]
        assert self.admin(config, f"persistent/{name}/orders/new/subscriptions") == ["workers"]

    def test_existing_namespace_needs_no_admin_url(self, settings, name):
        topic = f"q1/public/default/{name}"
        with get_pubsub(**{**settings, "pulsar_admin_url": "none"}) as pubsub:
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_listener_name_reaches_the_broker(self, settings, topic, server):
        with get_pubsub(**settings, pulsar_listener="inside") as pubsub:
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))
        with (
            get_pubsub(**settings, pulsar_listener="nowhere") as pubsub,
            pytest.raises(ConnectionError),
        ):
            pubsub.create_producer(topic, Job)

    def test_nack_on_an_exclusive_subscription_redelivers_one_message(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive")
        send(pubsub, topic, 1, 2)
        first, _ = receive(consumer), receive(consumer)
        consumer.negative_acknowledge(first)
        assert take(consumer) == [1]
        assert_drained(pubsub, topic, consumer)

    @pytest.mark.parametrize(
        ("topic", "url"),
        [
            ("q2/tg/config/config-push", "persistent://tg/config/config-push"),
            ("q1/tg/flow/chunk-load:default", "persistent://tg/flow/chunk-load:default"),
            ("request:tg:Prompt_rag", "non-persistent://tg/request/Prompt_rag"),
        ],
    )
    def test_plain_names_reach_other_clients(self, settings, topic, url):
        with (
            get_pubsub(**settings, pubsub_topic_names="plain") as pubsub,
            closing(pytest.importorskip("pulsar").Client(settings["pulsar_host"])) as client,
        ):
            pubsub.create_topic(topic)
            native = client.subscribe(url, "existing")
            pubsub.create_producer(topic, bytes).send(b"hello")
            assert native.receive(30_000).data() == b"hello"
            assert pubsub.topic_exists(topic)

    def test_partitioned_topic_is_found_and_deleted(self, pubsub, config, name):
        with closing(HTTPConnection(config["pulsar_admin_url"].removeprefix("http://"))) as web:
            path = f"/admin/v2/persistent/public/default/{name}/partitions"
            web.request("PUT", path, "2", {"Content-Type": "application/json"})
            assert web.getresponse().status == 204
        topic = f"q1/public/default/{name}"
        assert pubsub.topic_exists(topic)
        pubsub.delete_topic(topic)
        assert not pubsub.topic_exists(topic)


def test_pulsar_token_goes_only_to_given_addresses(monkeypatch):
    seen = []

    class Redirecting(BaseHTTPRequestHandler):
        def do_GET(self):
            seen.append((self.server, self.headers["Authorization"]))
            self.send_response(307 if self.server is first else 404)
            self.send_header("Location", urls[1] + self.path)
            self.end_headers()

    def tokens(admin_url):
        seen.clear()
        settings = {"pulsar_host": host, "pulsar_admin_url": admin_url}
        with get_pubsub(pubsub_backend="pulsar", pulsar_api_key="t", **settings) as pubsub:
            assert not pubsub.topic_exists("jobs")
        return [{token for server, token in seen if server is each} for each in (first, second)]

    host = f"pulsar://{HOST}:{free_port()}"
    first, second = (HTTPServer((HOST, 0), Redirecting) for _ in range(2))
    urls = [f"http://{HOST}:{each.server_port}" for each in (first, second)]
    monkeypatch.setattr("ringlog.pubsub.backends.pulsar.DEFAULT_PULSAR_ADMIN_URL", urls[0])
    monkeypatch.delenv("PULSAR_ADMIN_URL", raising=False)
    with ExitStack() as stack:
        for each in (first, second):
            threading.Thread(target=stack.enter_context(each).serve_forever).start()
            stack.callback(each.shutdown)
        assert tokens(None) == [{None}, {None}]
        assert tokens(urls[0]) == [{"Bearer t"}, {None}]
        assert tokens(",".join(urls)) == [{"Bearer t"}, {"Bearer t"}]
        monkeypatch.setattr("ringlog.pubsub.config.Config.pulsar_host", host)  # now the default
        assert tokens(None) == [{"Bearer t"}, {None}]


class TestRabbitMQ(OutsideConformance):
    lacks = frozenset({"history", "resume"})

    server = servers.class_fixture(servers.rabbitmq)

    def test_topic_is_an_exchange_and_subscription_is_a_queue(self, pubsub, topic, server):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        exchange = pubsub.map_topic(topic)
        login = pika.PlainCredentials(servers.USER, servers.PASSWORD)
        parameters = pika.ConnectionParameters(HOST, server.port, "tests", login)
        with (
            warnings.catch_warnings(action="ignore"),
            pika.BlockingConnection(parameters) as native,
        ):
            channel = native.channel()
            channel.basic_publish(exchange, "", b'{"number": 1}')
            assert take(consumer) == [1]
            declared = channel.queue_declare(f"{exchange}..workers", passive=True)
            assert declared.method.consumer_count == 1

    def test_oversized_message_is_refused_and_the_producer_goes_on(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", bytes)
        producer = pubsub.create_producer(topic, bytes)
        with pytest.raises(ValueError, match="size"):
            producer.send(bytes(17 << 20))
        with pytest.raises(ValueError, match="100 KB"):
            producer.send(b"", {"note": "x" * 200_000})
        producer.send(b"small")
        assert receive(consumer).value() == b"small"

    def test_names_of_routing_headers_are_ordinary_properties(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job, retry_backoff_ms=0)
        properties = {"CC": "a", "BCC": "b", "ringlog.CC": "c"}
        pubsub.create_producer(topic, Job).send(Job(1), properties)
        consumer.negative_acknowledge(receive(consumer))
        assert receive(consumer).properties() == properties

    def test_alarm_stops_no_consumer_and_repeats_no_send(self, pubsub, topic, server):
        consumer = pubsub.create_consumer(
            topic, "ha", Job, consumer_type="failover", retry_backoff_ms=0
        )
        producer = pubsub.create_producer(topic, Job)
        send(pubsub, topic, 1, 2, 3)
        with ThreadPoolExecutor() as pool:
            server.control("set_disk_free_limit", "1000000GB")
            try:
                until(lambda: "disk" in server.control("eval", "rabbit_alarm:get_alarms()."))
                sending = pool.submit(producer.send, Job(4))
                for _ in range(2):
                    consumer.negative_acknowledge(receive(consumer))
                assert take(consumer, 3) == [1, 2, 3]
                assert poll(consumer, 12_000) is None
                assert not sending.done()
            finally:
                server.control("set_disk_free_limit", "1MB")
            sending.result()
        assert take(consumer, 2) == [1, 4]  # the first nack's copy was on its way
        assert_drained(pubsub, topic, consumer)


SUSPENDED_MEMBER = """
import json, os, signal, sys, time
from ringlog.pubsub import get_pubsub
with get_pubsub(**json.loads(sys.argv[1])) as pubsub:
    consumer = pubsub.create_consumer(sys.argv[2], "workers", bytes, "earliest")
    message = consumer.receive(None)
    print(flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
    consumer.acknowledge(message)
    time.sleep(8)
"""


# kafka-python does not close the socket of a refused connection.
@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
class TestKafka(OutsideConformance):
    lacks = frozenset({"selective_ack"})

    server = servers.class_fixture(servers.kafka)

    @pytest.fixture(autouse=True)
    def _collect_sockets(self):
        """Those sockets are in reference cycles, so they would warn during an unrelated test."""
        yield
        gc.collect()

    @pytest.fixture
    def admin(self, server):
        with closing(kafka.KafkaAdminClient(bootstrap_servers=f"{HOST}:{server.port}")) as client:
            yield client

    def test_failover_standby_takes_over(self, pubsub, topic):
        """Unlike the general test, this one expects no order, because there are partitions."""
        active = pubsub.create_consumer(topic, "ha", Job, consumer_type="failover")
        assert_drained(pubsub, topic, active)
        standby = pubsub.create_consumer(topic, "ha", Job, consumer_type="failover")
        send(pubsub, topic, *range(20))
        assert poll(standby) is None
        assert take(active, 20) == list(range(20))
        send(pubsub, topic, 20)
        receive(active)
        active.close()
        assert take(standby) == [20]

    def test_backlog_survives_an_idle_consumer_and_a_rebalance(self, pubsub, topic):
        first = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, *range(200))
        numbers = set(take(first))
        second = pubsub.create_consumer(topic, "workers", Job)  # joins while `first` is idle

        def collect():
            for consumer in (first, second):
                while message := poll(consumer):
                    consumer.acknowledge(message)
                    numbers.add(message.value().number)
            return numbers == set(range(200))

        until(collect, lambda: f"the rest after {len(numbers)} messages")

    def test_slow_rejoin_after_a_metadata_change(self, pubsub, topic, admin, monkeypatch):
        settings, assign = KafkaBackend.settings.fget, RangePartitionAssignor.assign
        fresh = property(lambda backend: {**settings(backend), "metadata_max_age_ms": 500})
        monkeypatch.setattr(KafkaBackend, "settings", fresh)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        assert_drained(pubsub, topic, consumer)
        assigned = threading.Event()

        def outlast_the_poll(*arguments):
            assigned.wait(0.5)
            assigned.set()
            return assign(*arguments)

        monkeypatch.setattr(RangePartitionAssignor, "assign", staticmethod(outlast_the_poll))
        admin.create_partitions({pubsub.map_topic(topic): 9})
        until(assigned.is_set)
        assert_drained(pubsub, topic, consumer)

    @pytest.mark.parametrize("closes_at_once", [False, True])
    def test_ack_during_a_rebalance_is_committed_after_it(
        self, pubsub, topic, admin, monkeypatch, closes_at_once
    ):
        group, assign = f"{pubsub.map_topic(topic)}..workers", RangePartitionAssignor.assign
        settings = KafkaBackend.settings.fget
        fresh = property(lambda backend: {**settings(backend), "metadata_max_age_ms": 500})
        monkeypatch.setattr(KafkaBackend, "settings", fresh)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, 1)
        message = receive(consumer)
        rebalancing = threading.Event()

        def assign_slowly(*arguments):
            rebalancing.set()
            threading.Event().wait(1)
            return assign(*arguments)

        def committed():
            return sum(each.offset for each in admin.list_group_offsets(group)[group].values())

        monkeypatch.setattr(RangePartitionAssignor, "assign", staticmethod(assign_slowly))
        admin.create_partitions({pubsub.map_topic(topic): 9})
        until(rebalancing.is_set)
        consumer.acknowledge(message)
        if closes_at_once:
            consumer.close()
        until(lambda: committed() == 1, "the ack to be committed")

    def test_subscription_whose_offsets_expired_skips_nothing(self, pubsub, topic, admin):
        pubsub.create_consumer(topic, "workers", Job).close()
        group = f"{pubsub.map_topic(topic)}..workers"
        assert admin.delete_groups([group]) == {group: "OK"}  # as Kafka does after seven days
        send(pubsub, topic, 1, 2)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        assert take(consumer, 2) == [1, 2]
        consumer.unsubscribe()
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_expelled_consumer_moves_no_offset_back(self, pubsub, settings, topic, admin):
        group = f"{pubsub.map_topic(topic)}..workers"
        send(pubsub, topic, 0)
        command = [sys.executable, "-c", SUSPENDED_MEMBER, json.dumps(settings), topic]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as member:
            try:
                member.stdout.readline()
                until(lambda: not admin.describe_groups([group])[group]["members"])
                send(pubsub, topic, *range(1, 100))
                with pubsub.create_consumer(topic, "workers", Job) as successor:
                    assert take(successor, 100) == list(range(100))
            finally:
                member.send_signal(signal.SIGCONT)
        assert member.returncode == 0
        assert sum(each.offset for each in admin.list_group_offsets(group)[group].values()) == 100

    def test_sasl_login(self, settings, server, topic):
        settings |= server.sasl
        with get_pubsub(**settings, kafka_sasl_password=servers.PASSWORD) as pubsub:
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_acks_after_an_unacked_message_are_forgotten(self, pubsub, topic, server):
        with pubsub.create_consumer(topic, "workers", Job) as consumer:
            with closing(kafka.KafkaProducer(bootstrap_servers=f"{HOST}:{server.port}")) as native:
                for body in (b'{"number": 1}', b'{"number": 2}'):
                    native.send(pubsub.map_topic(topic), body, partition=0).get()
            receive(consumer)
            assert take(consumer) == [2]
        assert take(pubsub.create_consumer(topic, "workers", Job), 2) == [1, 2]

    def test_oversized_message_is_refused(self, pubsub, topic):
        with pytest.raises(ValueError, match="max_request_size"):
            pubsub.create_producer(topic, bytes).send(bytes(17 << 20))

    def test_ack_is_a_commit_and_client_id_has_the_subscription(self, pubsub, topic, admin):
        group = f"{pubsub.map_topic(topic)}..workers"

        def committed():
            return sum(each.offset for each in admin.list_group_offsets(group)[group].values())

        consumer = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, 1)
        consumer.negative_acknowledge(receive(consumer))
        assert committed() == 0
        assert take(consumer) == [1]
        assert committed() == 1
        (member,) = admin.describe_groups([group])[group]["members"]
        assert member["client_id"].startswith(group)
