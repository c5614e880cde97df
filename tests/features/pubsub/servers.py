"""Real Mosquitto, Redis, RabbitMQ, Pulsar and Kafka servers on free loopback ports.

    with servers.redis(folder) as server:
        get_pubsub(**server.config)
        with server.stopped():
            ...

`tools/test` unpacks Mosquitto and Redis into the user's cache. The others are installed there
on first use: RabbitMQ with micromamba, and Pulsar and Kafka with Maven.
"""

import os
import shutil
import subprocess
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from urllib.parse import quote

import pytest

from ringlog.tools.launch import peer_servers
from ringlog.tools.launch.peer_servers import QUICK_JAVA, Server, class_path, run, write_settings
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.software import require

USER, PASSWORD = "tester", "p@ss/word"
"""The login that Mosquitto, Redis and RabbitMQ require, as does one listener of Kafka."""


def _with_config(server, config, **wrong_login):
    """Give a server the `config` that selects it in `get_pubsub`, and changes that it refuses."""
    server.wrong_login = wrong_login
    server.config = config
    return server


def class_fixture(make_server):
    """Return a fixture with a server that all tests of a class share."""

    @pytest.fixture(scope="class")
    @staticmethod
    def server(tmp_path_factory):
        with make_server(tmp_path_factory.mktemp(make_server.__name__)) as running:
            yield running

    return server


def program(name):
    """Return the path of a program that `tools/test` installs."""
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    assert path, f"{name} is missing. Run tools/test, which installs it."
    return path


def mosquitto(folder, **limits):
    require("mosquitto", "mosquitto-clients")
    port = free_port()
    run("mosquitto_passwd", "-c", "-b", folder / "passwords", USER, PASSWORD)
    settings = {
        "listener": f"{port} {HOST}",
        "password_file": folder / "passwords",
        "persistence": "true",
        "persistence_location": f"{folder}/",
        "set_tcp_nodelay": "true",
        "user": "root",  # Do not switch to another user, who could not read the folder.
        **limits,
    }
    config = {
        "pubsub_backend": "mqtt",
        "mqtt_host": HOST,
        "mqtt_port": port,
        "mqtt_username": USER,
        "mqtt_password": PASSWORD,
    }
    command = [program("mosquitto"), "-c", write_settings(folder / "mosquitto.conf", settings, " ")]
    return _with_config(Server(folder, command, port), config, mqtt_password="wrong")


def redis(folder):
    require("redis-server")
    port = free_port()
    command = [program("redis-server"), "--bind", HOST, "--port", port]
    command += ["--appendonly", "yes", "--save", "", "--requirepass", PASSWORD]
    url = f"redis://:{quote(PASSWORD, safe='')}@{HOST}:{port}"
    return _with_config(
        Server(folder, command, port),
        {"pubsub_backend": "redis", "redis_url": url},
        redis_url=f"redis://:wrong@{HOST}:{port}",
    )


@contextmanager
def rabbitmq(folder):
    settings = {"default_user": USER, "default_pass": PASSWORD, "default_vhost": "tests"}
    with peer_servers.rabbitmq(folder, settings) as server:
        config = {
            "pubsub_backend": "rabbitmq",
            "rabbitmq_host": HOST,
            "rabbitmq_port": server.port,
            "rabbitmq_username": USER,
            "rabbitmq_password": PASSWORD,
            "rabbitmq_vhost": "tests",
        }

        def control(*arguments):
            """Run rabbitmqctl, and return its output."""
            command = [peer_servers.rabbitmq_prefix() / "lib/rabbitmq/sbin/rabbitmqctl", *arguments]
            return subprocess.check_output(command, env=server._environment, text=True)

        server.control = control
        yield _with_config(server, config, rabbitmq_password="wrong")


def pulsar(folder):
    port, web_port = free_port(), free_port()
    settings = {
        "clusterName": "standalone",
        "bindAddress": HOST,
        "advertisedAddress": HOST,
        "advertisedListeners": f"inside:pulsar://{HOST}:{port}",
        "brokerServicePort": port,
        "webServicePort": web_port,
        "managedLedgerDefaultEnsembleSize": 1,
        "managedLedgerDefaultWriteQuorum": 1,
        "managedLedgerDefaultAckQuorum": 1,
        "nettyMaxFrameSizeBytes": 6 << 20,  # The storage must accept a 5 MB chunk and its header.
        "allowLoopback": "true",
        "listeningInterface": "lo",  # Otherwise the storage port listens on every address.
        "diskUsageThreshold": 0.999,
        "diskUsageWarnThreshold": 0.999,
        # A client without a token is let in, and one with a wrong token is refused.
        "authenticationEnabled": "true",
        "authenticationProviders": (
            "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"
        ),
        "tokenSecretKey": f"data:;base64,{'a' * 44}",
        "anonymousUserRole": "anonymous",
    }
    packages = (
        "java.io",
        "java.nio",
        "java.util.zip",
        "jdk.internal.misc",
        "sun.net",
        "sun.nio.ch",
    )
    opened = [f"java.base/{name}" for name in packages] + ["java.management/sun.management"]
    command = [*QUICK_JAVA, *(f"--add-opens={name}=ALL-UNNAMED" for name in opened)]
    jars = class_path("org.apache.pulsar", "pulsar-broker", "4.0.7")
    command += ["-cp", jars, "org.apache.pulsar.PulsarStandaloneStarter"]
    command += ["--config", write_settings(folder / "standalone.conf", settings)]
    command += ["--no-functions-worker", "--no-stream-storage"]
    config = {
        "pubsub_backend": "pulsar",
        "pulsar_host": f"pulsar://{HOST}:{port}",
        "pulsar_admin_url": f"http://{HOST}:{web_port}",
    }

    def is_ready():
        with suppress(OSError, HTTPException), closing(HTTPConnection(HOST, web_port)) as web:
            web.request("GET", "/admin/v2/namespaces/public")
            return b"public/default" in web.getresponse().read()
        return False

    return _with_config(
        Server(folder, command, port, is_ready=is_ready), config, pulsar_api_key="wrong"
    )


def kafka(folder):
    sasl_port = free_port()
    login = "org.apache.kafka.common.security.plain.PlainLoginModule"
    settings = {
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            f'{login} required user_{USER}="{PASSWORD}";'
        ),
    }
    listeners = {"SASL_PLAINTEXT": sasl_port}
    server = peer_servers.kafka(folder, settings, listeners=listeners, java=QUICK_JAVA)
    config = {"pubsub_backend": "kafka", "kafka_bootstrap_servers": server.address}
    server.sasl = {
        "kafka_bootstrap_servers": f"{HOST}:{sasl_port}",
        "kafka_security_protocol": "SASL_PLAINTEXT",
        "kafka_sasl_mechanism": "PLAIN",
        "kafka_sasl_username": USER,
    }
    return _with_config(server, config, **server.sasl, kafka_sasl_password="wrong")
