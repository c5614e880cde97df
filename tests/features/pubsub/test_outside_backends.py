"""The Redis and MQTT backends against real servers. The heavier brokers are in tests/peers."""

import argparse
import os
import resource
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import redis

from ringlog._extras import install_command
from ringlog.pubsub import LoginRefused, SubscriptionBusy, add_args, dead_letter_topic, get_pubsub
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.pubsub import servers
from tests.features.pubsub.conformance import (
    Conformance,
    Job,
    assert_drained,
    poll,
    receive,
    send,
    take,
)
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


class OutsideConformance(Conformance):
    """The conformance suite on a server that the class's tests share, and some further cases."""

    @pytest.fixture
    def config(self, server):
        return server.config

    @pytest.fixture
    def outage(self, server):
        return server.stopped

    @pytest.fixture
    def server_pid(self, server):
        return server.pid

    @pytest.fixture
    def wrong_login(self, server):
        return server.wrong_login

    def test_flags_select_the_server(self, config, topic):
        parser = argparse.ArgumentParser()
        add_args(parser)
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in config.items()]
        with get_pubsub(**vars(parser.parse_args(flags))) as pubsub:
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_dead_letters_wait_for_a_later_consumer(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job, max_attempts=1)
        send(pubsub, topic, 1)
        consumer.negative_acknowledge(receive(consumer))
        dead = dead_letter_topic(topic, "workers")
        assert take(pubsub.create_consumer(dead, "audit", Job, "earliest")) == [1]

    def test_unsubscribe_is_refused_while_another_consumer_is_connected(self, pubsub, topic):
        staying = pubsub.create_consumer(topic, "workers", Job)
        assert_drained(pubsub, topic, staying)
        with pytest.raises(SubscriptionBusy):
            pubsub.create_consumer(topic, "workers", Job).unsubscribe()


class TestRedis(OutsideConformance):
    server = servers.class_fixture(servers.redis)

    @pytest.fixture
    def native(self, config):
        with closing(redis.Redis.from_url(config["redis_url"], protocol=2)) as client:
            yield client

    def test_topic_is_a_stream_and_subscription_is_a_group(self, pubsub, topic, native):
        stream = pubsub.map_topic(topic)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        native.xadd(stream, {"body": '{"number": 1}', ".id": "x"})
        message = receive(consumer)
        assert (message.value(), message.properties()) == (Job(1), {"id": "x"})
        assert native.xpending(stream, "workers")["pending"] == 1
        consumer.acknowledge(message)
        assert native.xpending(stream, "workers")["pending"] == 0

    def test_temporary_subscription_stores_nothing(self, pubsub, topic, native):
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "me", Job, temporary=True))
        assert native.xinfo_groups(pubsub.map_topic(topic)) == []

    def test_old_entries_are_trimmed(self, pubsub, topic, native):
        stream = pubsub.map_topic(topic)
        for number in range(1, 201):  # Redis trims whole blocks of 100 entries
            native.xadd(stream, {"body": "{}"}, id=number)
        send(pubsub, topic, 1)
        assert native.xlen(stream) == 1

    def test_configuration_topic_never_expires(self, pubsub, name, native):
        stream = pubsub.map_topic(topic := f"q2/tg/config/{name}")
        for number in range(1, 201):
            native.xadd(stream, {"body": "{}"}, id=number)
        send(pubsub, topic, 1)
        assert native.xlen(stream) == 201

    def test_acked_messages_give_way_on_a_full_server(self, pubsub, topic, native):
        native.flushall()
        consumer = pubsub.create_consumer(topic, "workers", bytes)
        producer = pubsub.create_producer(topic, bytes, send_timeout=1)
        native.config_set("maxmemory", native.info()["used_memory"] + (3 << 20))
        try:
            for _ in range(60):
                producer.send(bytes(100_000))
                consumer.acknowledge(receive(consumer))
            consumer.close()
            sent = []
            with pytest.raises(TimeoutError, match="Redis is full"):
                sent.extend(producer.send(bytes(100_000)) for _ in range(60))
            consumer = pubsub.create_consumer(topic, "workers", bytes)
            for _ in sent:
                consumer.acknowledge(receive(consumer))
            producer.send(b"room again")
        finally:
            native.config_set("maxmemory", 0)

    def test_refused_writes_are_an_outage(self, pubsub, topic, native):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        producer = pubsub.create_producer(topic, Job)
        producer.send(Job(1))
        message = receive(consumer)
        native.config_set("min-replicas-to-write", 1)
        with ThreadPoolExecutor() as pool:
            try:
                consumer.acknowledge(message)
                sending = pool.submit(producer.send, Job(2))
                assert poll(consumer, 300) is None
                assert not sending.done()
            finally:
                native.config_set("min-replicas-to-write", 0)
            sending.result()
        assert take(consumer, 2) == [1, 2]

    def test_open_consumer_skips_nothing_after_redis_lost_its_data(self, pubsub, topic, native):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        native.flushall()
        send(pubsub, topic, 1, 2)
        assert take(consumer, 2) == [1, 2]

    def test_server_that_evicts_is_refused(self, pubsub, topic, native):
        native.config_set("maxmemory", 1 << 30, "maxmemory-policy", "allkeys-lru")
        try:
            with pytest.raises(ValueError, match="allkeys-lru"):
                send(pubsub, topic, 1)
            native.config_set("maxmemory-policy", "volatile-lru")
            send(pubsub, topic, 2)
        finally:
            native.config_set("maxmemory", 0, "maxmemory-policy", "noeviction")
        assert native.xlen(pubsub.map_topic(topic)) == 1

    def test_url_may_ask_for_other_replies(self, settings, topic):
        settings["redis_url"] += "?protocol=3&client_name=shop&decode_responses=true"
        with get_pubsub(**settings) as pubsub:
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_user_limited_to_a_tenant_works_until_its_password_changes(self, server, topic, native):
        native.execute_command("ACL SETUSER tenant on >old ~tg.* &tg.* +@all")
        url = f"redis://tenant:old@{server.address}"
        with get_pubsub(pubsub_backend="redis", redis_url=url) as pubsub:
            consumer = pubsub.create_consumer(topic, "workers", Job)
            producer = pubsub.create_producer(topic, Job)
            assert_drained(pubsub, topic, consumer)
            native.execute_command("ACL SETUSER tenant resetpass >new")
            native.client_kill_filter(user="tenant")
            for call in (lambda: producer.send(Job(1)), lambda: receive(consumer)):
                with pytest.raises(LoginRefused):
                    call()


class TestMqtt(OutsideConformance):
    lacks = frozenset({"history", "lifecycle", "restart"})

    server = servers.class_fixture(servers.mosquitto)

    def test_topic_names_and_qos(self, pubsub):
        assert pubsub.map_topic("q0/tg/metrics/stats") == ("tg/metrics/stats/q0", 0)
        assert pubsub.map_topic("q1/acme/flow/x") == ("acme/flow/x", 1)
        assert pubsub.map_topic("q2/tg/config/config-push") == ("tg/config/config-push/q2", 2)

    def test_message_from_another_mqtt_client(self, pubsub, topic, server):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        command = [servers.program("mosquitto_pub"), "-q", "1"]
        command += ["-h", HOST, "-p", str(server.port), "-u", servers.USER, "-P", servers.PASSWORD]
        command += ["-t", pubsub.map_topic(topic)[0], "-m", '{"number": 1}']
        subprocess.run(command, check=True)
        assert take(consumer) == [1]

    def test_client_ids_come_from_the_subscription_name(self, pubsub, topic, name, server):
        for _ in range(2):
            pubsub.create_consumer(topic, "workers", Job)
        for member in range(2):
            assert f" as tg.q1.flow.{name}..workers.{member} " in server.log()

    def test_exclusive_subscription_survives_a_restart(self, pubsub, topic, outage):
        consumer = pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive")
        producer = pubsub.create_producer(topic, Job)
        with outage():
            assert poll(consumer) is None
        producer.send(Job(1))
        assert take(consumer) == [1]

    def test_shared_subscription_resumes_after_a_restart(self, pubsub, topic, outage):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        producer = pubsub.create_producer(topic, Job)
        with outage():
            assert poll(consumer) is None
        assert until(lambda: producer.send(Job(1)) or poll(consumer)).value() == Job(1)

    def test_plain_names_reach_other_clients(self, settings, name, server):
        command = [servers.program("mosquitto_sub"), "-h", HOST, "-p", str(server.port), "-C", "1"]
        command += ["-u", servers.USER, "-P", servers.PASSWORD, "-W", "60"]
        command += ["-t", path := f"tg/config/{name}:Push"]
        with (
            get_pubsub(**settings, pubsub_topic_names="plain") as pubsub,
            subprocess.Popen(command, stdout=subprocess.PIPE) as native,
        ):
            assert pubsub.map_topic(f"q2/{path}") == (path, 2)
            producer = pubsub.create_producer(f"q2/{path}", bytes)
            until(lambda: producer.send(b"hello") or native.poll() is not None)
            assert native.stdout.read() == b"hello\n"
            with pytest.raises(ValueError, match="does not allow"):
                pubsub.create_consumer("q1/tg/flow/#", "workers", Job)

    def test_connected_consumer_keeps_a_backlog_above_the_brokers_queue(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, *range(1500))
        assert take(consumer, 1500) == list(range(1500))

    def test_remaining_consumer_gets_the_share_of_one_that_left(self, pubsub, topic):
        first, second = (pubsub.create_consumer(topic, "workers", Job) for _ in range(2))
        first.close()
        for _ in range(2):
            send(pubsub, topic, *range(50))
            assert take(second, 50) == list(range(50))

    def test_brokers_maximum_qos_and_packet_size(self, tmp_path, name):
        with (
            servers.mosquitto(tmp_path, max_qos=1, max_packet_size=2000) as server,
            get_pubsub(**server.config, pubsub_state_dir=str(tmp_path)) as pubsub,
        ):
            consumer = pubsub.create_consumer(topic := f"q2/tg/flow/{name}", "workers", Job)
            with pytest.raises(ValueError, match="2,000"):
                pubsub.create_producer(topic, bytes).send(bytes(2000))
            assert_drained(pubsub, topic, consumer)

    @pytest.mark.parametrize("qos", ["q1", "q2"])
    def test_refused_message_raises_and_the_producer_goes_on(self, tmp_path, qos):
        (rules := tmp_path / "acl").write_text(f"user {servers.USER}\ntopic readwrite tg/open/#\n")
        with (
            servers.mosquitto(tmp_path, acl_file=rules, message_size_limit=100) as server,
            get_pubsub(**server.config, pubsub_state_dir=str(tmp_path)) as pubsub,
        ):
            with pytest.raises(ValueError, match="Not authorized"):
                pubsub.create_producer(f"{qos}/tg/closed/x", bytes).send(b"")
            producer = pubsub.create_producer(f"{qos}/tg/open/x", bytes, send_timeout=30)
            for _ in range(25):  # more than paho keeps in flight
                with pytest.raises(ValueError, match="too large"):
                    producer.send(bytes(101))
            producer.send(b"small")

    def test_process_with_many_open_files(self, pubsub, topic):
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        with ExitStack() as files:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
            files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
            for _ in range(1100):
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
            assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_retained_message_comes_only_to_a_new_subscription(self, pubsub, topic, server):
        command = [servers.program("mosquitto_pub"), "-q", "1", "--retain"]
        command += ["-h", HOST, "-p", str(server.port), "-u", servers.USER, "-P", servers.PASSWORD]
        command += ["-t", pubsub.map_topic(topic)[0], "-m", '{"number": 1}']
        subprocess.run(command, check=True)
        with pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive") as consumer:
            assert take(consumer) == [1]
        consumer = pubsub.create_consumer(topic, "only", Job, consumer_type="failover")
        assert_drained(pubsub, topic, consumer)

    def test_invalid_property_is_refused(self, pubsub, topic):
        with pytest.raises(ValueError, match="64 KB"):
            pubsub.create_producer(topic, Job).send(Job(1), {"note": "x" * 70_000})

    def test_topics_cannot_be_deleted(self, pubsub, topic):
        pubsub.ensure_topic(topic)
        assert pubsub.topic_exists(topic)
        with pytest.raises(NotImplementedError, match="Unsubscribe"):
            pubsub.delete_topic(topic)


@pytest.mark.parametrize(
    "settings",
    [
        {"pubsub_backend": "mqtt", "mqtt_host": HOST, "mqtt_port": "{port}"},
        {"pubsub_backend": "redis", "redis_url": f"redis://{HOST}:{{port}}"},
        {"pubsub_backend": "rabbitmq", "rabbitmq_host": HOST, "rabbitmq_port": "{port}"},
    ],
    ids=lambda settings: settings["pubsub_backend"],
)
def test_unreachable_broker_is_a_connection_error(settings):
    port = free_port()
    with (
        get_pubsub(**{key: text.format(port=port) for key, text in settings.items()}) as pubsub,
        pytest.raises(ConnectionError, match=f"Cannot reach the {settings['pubsub_backend']}"),
    ):
        pubsub.create_producer("jobs", Job)


def test_missing_client_library_names_the_extra():
    done = run_program(
        """
import sys
from ringlog.pubsub import MissingExtra, get_pubsub
sys.modules.update(dict.fromkeys(["pulsar", "paho", "kafka", "pika", "redis"]))
for name in sys.argv[1:]:
    try:
        get_pubsub(pubsub_backend=name)
    except MissingExtra as error:
        print(error)
""",
        *(names := ["pulsar", "mqtt", "kafka", "rabbitmq", "redis"]),
    )
    assert [line.rpartition(": ")[2] for line in done.stdout.splitlines()] == [
        install_command(name) for name in names
    ], done.stderr
