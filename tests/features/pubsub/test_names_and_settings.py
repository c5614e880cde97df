"""Topic names, settings, flags and the choice of backend."""

import argparse
import re
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.pubsub import MissingExtra, add_args, get_pubsub, queue, topic
from ringlog.pubsub.config import Config
from ringlog.pubsub.names import dead_letter_topic, flatten_subscription, parse_topic


def test_name_builders():
    assert topic("x") == "q1/tg/flow/x"
    assert topic("push", qos="q2", tenant="acme", namespace="config") == "q2/acme/config/push"
    assert queue("x") == "flow:tg:x"
    assert queue("config", cls="notify", topicspace="acme") == "notify:acme:config"
    with pytest.raises(ValueError, match="Valid values: q0, q1, q2"):
        topic("x", qos="q3")
    with pytest.raises(ValueError, match="'a/b' contains '/'"):
        topic("x", tenant="a/b")


def test_bare_name_is_a_flow_topic(memory):
    assert memory.map_topic("orders") == memory.map_topic("flow:tg:orders") == "tg.flow.orders"


@pytest.mark.parametrize("name", ["", "q3/tg/flow/x", "q1/tg/x", "q1//flow/x", "work:tg:x", "a:b"])
def test_invalid_name_is_refused(memory, name):
    with pytest.raises(ValueError, match="Invalid topic name"):
        memory.create_topic(name)


@settings(max_examples=25)
@given(st.sets(st.text("aA._-/:é", min_size=1, max_size=4), min_size=10), st.sampled_from([0, 300]))
def test_different_names_never_share_a_topic(endings, padding):
    prefixes = ("q1/tg/flow/", "q2/tg/flow/", "flow:tg:", "flow:tg.a:")
    names = [prefix + "x" * padding + ending for prefix in prefixes for ending in endings]
    mapped = {parse_topic(name).flat for name in names}
    assert len(mapped) == len(names)
    assert all(re.fullmatch(r"[a-z0-9.-]{1,100}", name) for name in mapped)


def test_all_names_of_a_tenant_have_a_prefix_that_no_other_tenant_has():
    tenants = ["acme", "acme-eu", "acme.q1", "Acme", "acme_", "q1", "a" * 300, "a" * 301]
    prefixes = set()
    for tenant in tenants:
        names = []
        for text in (f"q1/{tenant}/acme/x", f"q0/{tenant}/N/{'y' * 300}", f"notify:{tenant}:x"):
            source, dead = parse_topic(text), dead_letter_topic(text, "S" * 300)
            names += [source.flat, dead.flat]
            names += [flatten_subscription(one, "S" * 300) for one in (source, dead)]
        (prefix,) = {name.partition(".")[0] for name in names}
        prefixes.add(prefix)
        assert max(map(len, names)) <= 206
    assert len(prefixes) == len(tenants)
    assert {"acme", "acme-eu"} < prefixes


def test_flags_override_the_environment_which_overrides_defaults(monkeypatch):
    for name in vars(Config()):
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setenv("MQTT_HOST", "from-env")
    monkeypatch.setenv("MQTT_PORT", "1884")
    monkeypatch.setenv("MQTT_PASSWORD", "hunter2")
    parser = argparse.ArgumentParser()
    add_args(parser)
    flags = "--mqtt-host h --mqtt-username u --pulsar-api-key k --pulsar-listener l"
    config = Config.load(vars(parser.parse_args(flags.split())))
    assert config == Config(
        pubsub_backend="ringlog",
        pulsar_host="pulsar://localhost:6650",
        pulsar_api_key="k",
        pulsar_listener="l",
        mqtt_host="h",
        mqtt_port=1884,
        mqtt_username="u",
        mqtt_password="hunter2",
    )
    assert "hunter2" not in parser.format_help() + repr(config)


def test_token_goes_to_the_default_host_only_with_the_default_admin_url(monkeypatch, caplog):
    backend, secret, host = "pulsar", "pulsar_api_key", "pulsar_host"
    for name in vars(Config()):
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setitem(sys.modules, f"ringlog.pubsub.backends.{backend}", None)  # never connect
    parser = argparse.ArgumentParser()
    add_args(parser)
    default = "pulsar://localhost:6650"
    login = {"pubsub_backend": backend, secret: "hunter2"}
    for chosen in (login, vars(parser.parse_args([])) | login):
        caplog.clear()
        with pytest.raises(MissingExtra):
            get_pubsub(**chosen)
        assert "Sending pulsar_api_key to the default addresses" in caplog.text
        assert "hunter2" not in caplog.text

    login["pulsar_admin_url"] = "http://pulsar.invalid:8080"
    for chosen in (login, vars(parser.parse_args([])) | login):
        with pytest.raises(ValueError, match=f"{secret} is set but {host} is not"):
            get_pubsub(**chosen)

    flags = vars(parser.parse_args(["--" + host.replace("_", "-"), default]))
    for chosen in (login | {host: default}, flags | login, {"pubsub_backend": backend}):
        with pytest.raises(MissingExtra):  # it got as far as loading the backend
            get_pubsub(**chosen)
    get_pubsub(**login | {"pubsub_backend": "memory"}).close()
    monkeypatch.setenv(host.upper(), default)
    with pytest.raises(MissingExtra):
        get_pubsub(**login)


def test_processor_parameters_select_the_backend(monkeypatch, caplog):
    monkeypatch.setenv("PUBSUB_BACKEND", "memory")
    parser = argparse.ArgumentParser()
    add_args(parser)
    parser.set_defaults(id="chunker", ringlog_servers="misspelt")
    with get_pubsub(**vars(parser.parse_args([]))) as pubsub:
        assert not pubsub.topic_exists("never-created")
    (warning,) = caplog.messages
    assert "'ringlog_servers'" in warning


@pytest.mark.parametrize("name", ["backend", "rabbitmq_ssl", "ringlog_servers", "host"])
def test_unknown_settings_are_refused(name):
    with pytest.raises(TypeError, match=f"Unknown setting '{name}'.*ringlog_bootstrap_servers"):
        get_pubsub(pubsub_backend="memory", **{name: "x"})


def test_unknown_options_are_refused_before_anything_is_created():
    with get_pubsub(pubsub_backend="memory") as pubsub:
        with pytest.raises(TypeError, match=r"option 'initial_postion'.*initial_position"):
            pubsub.create_consumer("misspelt", "indexer", bytes, initial_postion="earliest")
        with pytest.raises(TypeError, match=r"option 'chunking'.*chunking_enabled"):
            pubsub.create_producer("misspelt", bytes, chunking=True)
        assert not pubsub.topic_exists("misspelt")


def test_bad_settings_are_refused():
    with pytest.raises(ValueError, match="Unknown pub/sub backend: nats"):
        get_pubsub(pubsub_backend="nats")
    with pytest.raises(ValueError, match="mqtt_port must be a port number"):
        get_pubsub(pubsub_backend="memory", mqtt_port="http")


def test_missing_client_library_gives_the_install_command(monkeypatch):
    monkeypatch.delitem(sys.modules, "ringlog.pubsub.backends.redis", raising=False)
    monkeypatch.setitem(sys.modules, "redis", None)
    with pytest.raises(MissingExtra, match=r"pip install 'redis[<>]"):
        get_pubsub(pubsub_backend="redis")


def test_import_loads_no_broker_library():
    program = "import sys, ringlog.pubsub; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "ringlog.pubsub" in loaded
    assert not {"zmq", "pulsar", "paho", "pika", "redis", "kafka", "confluent_kafka"} & set(loaded)


@pytest.mark.parametrize(
    "wrong",
    [
        {"consumer_type": "key_shared"},
        {"initial_position": "oldest"},
        {"max_attempts": 0},
        {"subscription": ""},
    ],
)
def test_bad_consumer_arguments_are_refused(memory, wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        memory.create_consumer(**{"topic": "x", "subscription": "s", "schema": bytes, **wrong})


def test_properties_must_be_strings(memory):
    with pytest.raises(TypeError, match=r"\('id', 7\)"):
        memory.create_producer("x", bytes).send(b"", {"id": 7})
