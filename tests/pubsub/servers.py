"""Real Mosquitto, Redis, RabbitMQ, Pulsar and Kafka servers on free loopback ports.

    with servers.redis(folder) as server:
        get_pubsub(**server.config)
        with server.stopped():
            ...

`tools/test` installs Mosquitto and Redis. The others are installed into the user's cache directory
on first use: RabbitMQ with micromamba, and Pulsar and Kafka with Maven.
"""

import fcntl
import os
import shutil
import signal
import socket
import subprocess
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import quote

import pytest

from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.signals import child_preexec_fn
from tests.fixtures.waiting import until

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ringlog" / "servers"
START_TIMEOUT_S = 300
JAVA = ("java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
USER, PASSWORD = "tester", "p@ss/word"
"""The login that Mosquitto, Redis and RabbitMQ require, as does one listener of Kafka."""


class Server:
    """A server process that runs inside a `with` block. `config` selects it in `get_pubsub`."""

    def __init__(self, folder, command, port, config=None, *, variables=None, is_ready=None):
        self.port = port
        self.config = config
        self._folder = folder
        self._command = [str(part) for part in command]
        self._environment = {**os.environ, **(variables or {})}
        self._is_ready = is_ready or (lambda: _is_listening(port))
        self._log = folder / f"server-{port}.log"

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)

    def start(self):
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=child_preexec_fn(),  # noqa: PLW1509 the function takes no locks
            )
        try:
            until(self._has_started, self._log_tail, timeout_s=START_TIMEOUT_S)
        except BaseException:
            self.stop(signal.SIGKILL)
            raise

    def stop(self, number=signal.SIGTERM):
        """Signal the server and its child processes, and wait for the server to exit."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, number)
            self._process.wait()
        until(lambda: not _is_listening(self.port), "the port to close")

    @contextmanager
    def stopped(self):
        """Stop the server for the duration of a block. It keeps its ports and data."""
        self.stop()
        try:
            yield
        finally:
            self.start()

    def _has_started(self):
        assert self._process.poll() is None, f"the server exited:\n{self._log_tail()}"
        return self._is_ready()

    def log(self):
        return self._log.read_text(errors="replace")

    def _log_tail(self):
        return self.log()[-3000:]


def class_fixture(make_server):
    """Return a fixture with a server that all tests of a class share."""

    @pytest.fixture(scope="class")
    @staticmethod
    def server(tmp_path_factory):
        with make_server(tmp_path_factory.mktemp(make_server.__name__)) as running:
            yield running

    return server


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def _write(path, settings, separator="="):
    path.write_text("".join(f"{name}{separator}{value}\n" for name, value in settings.items()))
    return path


def _run(*command, **options):
    assert shutil.which(command[0]), f"install {command[0]} to run this test"
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}"


@contextmanager
def _install_lock():
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def program(name):
    """Return the path of a program that `tools/test` installs."""
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    assert path, f"{name} is missing. Run tools/test, which installs it."
    return path


def _cached(name, install):
    """Return a cache directory, after calling `install(directory)` unless it is complete."""
    folder, complete = CACHE / name, CACHE / f"{name}.complete"
    if not complete.exists():
        with _install_lock():
            if not complete.exists():
                shutil.rmtree(folder, ignore_errors=True)
                install(folder)
                complete.touch()
    return folder


def _class_path(group, artifact, version):
    """Return the Java class path of a Maven artifact and its dependencies."""

    def install(folder):
        folder.mkdir()
        (folder / "pom.xml").write_text(
            "<project><modelVersion>4.0.0</modelVersion><groupId>test</groupId>"
            "<artifactId>server</artifactId><version>1</version><dependencies><dependency>"
            f"<groupId>{group}</groupId><artifactId>{artifact}</artifactId>"
            f"<version>{version}</version></dependency></dependencies></project>"
        )
        options = ("-DoutputDirectory=lib", "-DincludeScope=runtime")
        _run("mvn", "-B", "-q", "dependency:copy-dependencies", *options, cwd=folder)

    return f"{_cached(f'{artifact}-{version}', install)}/lib/*"


def _kafka_class_path():
    return _class_path("org.apache.kafka", "kafka_2.13", "4.1.1")


def _pulsar_class_path():
    return _class_path("org.apache.pulsar", "pulsar-broker", "4.0.7")


def _rabbitmq_prefix():
    def install(folder):
        _run("micromamba", "create", "-qy", "-p", folder, "-cconda-forge", "rabbitmq-server=4.2")

    return _cached("rabbitmq-4.2", install)


def mosquitto(folder):
    port = free_port()
    _run("mosquitto_passwd", "-c", "-b", folder / "passwords", USER, PASSWORD)
    settings = {
        "listener": f"{port} {HOST}",
        "password_file": folder / "passwords",
        "persistence": "true",
        "persistence_location": f"{folder}/",
        "set_tcp_nodelay": "true",
        "user": "root",  # Do not switch to another user, who could not read the folder.
    }
    config = {
        "pubsub_backend": "mqtt",
        "mqtt_host": HOST,
        "mqtt_port": port,
        "mqtt_username": USER,
        "mqtt_password": PASSWORD,
    }
    command = [program("mosquitto"), "-c", _write(folder / "mosquitto.conf", settings, " ")]
    return Server(folder, command, port, config)


def redis(folder):
    port = free_port()
    command = [program("redis-server"), "--bind", HOST, "--port", port]
    command += ["--appendonly", "yes", "--save", "", "--requirepass", PASSWORD]
    url = f"redis://:{quote(PASSWORD, safe='')}@{HOST}:{port}"
    return Server(folder, command, port, {"pubsub_backend": "redis", "redis_url": url})


@contextmanager
def rabbitmq(folder):
    prefix = _rabbitmq_prefix()
    port, epmd_port = free_port(), free_port()
    settings = {
        "listeners.tcp.1": f"{HOST}:{port}",
        "distribution.listener.interface": HOST,
        "default_user": USER,
        "default_pass": PASSWORD,
        "default_vhost": "tests",
    }
    variables = {
        "PATH": f"{prefix}/bin:{os.environ['PATH']}",
        "HOME": str(folder),
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_ALLOW_INPUT": "true",  # Makes the start script exec Erlang instead of forking.
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-noinput +sbwt none +sbwtdcpu none +sbwtdio none",
        "RABBITMQ_NODENAME": "test@localhost",
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_CONFIG_FILE": str(_write(folder / "rabbitmq.conf", settings)),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder / "logs"),
    }
    config = {
        "pubsub_backend": "rabbitmq",
        "rabbitmq_host": HOST,
        "rabbitmq_port": port,
        "rabbitmq_username": USER,
        "rabbitmq_password": PASSWORD,
        "rabbitmq_vhost": "tests",
    }
    epmd = [prefix / "bin/epmd", "-address", HOST, "-port", epmd_port]
    command = [prefix / "lib/rabbitmq/sbin/rabbitmq-server"]
    with (
        Server(folder, epmd, epmd_port, variables=variables),
        Server(folder, command, port, config, variables=variables) as server,
    ):
        yield server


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
    command = [*JAVA, *(f"--add-opens={name}=ALL-UNNAMED" for name in opened)]
    command += ["-cp", _pulsar_class_path(), "org.apache.pulsar.PulsarStandaloneStarter"]
    command += ["--config", _write(folder / "standalone.conf", settings)]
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

    return Server(folder, command, port, config, is_ready=is_ready)


def kafka(folder):
    port, controller_port, sasl_port = free_port(), free_port(), free_port()
    listeners = {"PLAINTEXT": port, "CONTROLLER": controller_port, "SASL_PLAINTEXT": sasl_port}
    login = "org.apache.kafka.common.security.plain.PlainLoginModule"
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "listeners": ",".join(f"{name}://{HOST}:{number}" for name, number in listeners.items()),
        "listener.security.protocol.map": (
            "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT"
        ),
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            f'{login} required user_{USER}="{PASSWORD}";'
        ),
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{HOST}:{controller_port}",
        "log.dirs": folder / "data",
        "log.cleaner.enable": "false",
        "auto.create.topics.enable": "false",
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
    }
    file = _write(folder / "server.properties", settings)
    java = [*JAVA, "-cp", _kafka_class_path()]
    _run(*java, "kafka.tools.StorageTool", "format", "-t", "ringlogTestClusterId0A", "-c", file)
    config = {"pubsub_backend": "kafka", "kafka_bootstrap_servers": f"{HOST}:{port}"}
    server = Server(folder, [*java, "kafka.Kafka", file], port, config)
    server.sasl_address = f"{HOST}:{sasl_port}"
    return server
