"""Run other brokers on loopback, for `ringlog bench peers` and for tests.

    with kafka(folder, {"log.flush.interval.messages": 1}) as server:
        Producer({"bootstrap.servers": server.address})

Kafka and RabbitMQ are installed into the user's cache directory on first use: Kafka with Maven, and
RabbitMQ with micromamba.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from ringlog.tools.launch.downloads import cached, from_conda_forge, from_maven, run
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.signals import child_preexec_fn

KAFKA_VERSION = "4.3.1"
RABBITMQ_VERSION = "4.2"
KAFKA_PACKAGE = f"kafka_2.13-{KAFKA_VERSION}"
RABBITMQ_PACKAGE = f"rabbitmq-{RABBITMQ_VERSION}"
QUIX_STREAMS = "quixstreams==3.28.1"

QUICK_JAVA = ("java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""A JVM that starts quickly but never reaches full speed. Do not measure with it."""
FULL_SPEED_JAVA = ("java", "-Xmx512m", "-XX:+UseG1GC")
"""A JVM with the optimizing compiler and the garbage collector of Kafka's start script."""

TIMEOUT_S = 300
_POLL_S = 0.01
_SHOWN_LOG_CHARACTERS = 3000


class Server:
    """A server process that runs inside a `with` block and is killed at its end."""

    def __init__(
        self,
        folder: Path,
        command: Sequence[object],
        port: int,
        *,
        variables: Mapping[str, str] | None = None,
        is_ready: Callable[[], bool] | None = None,
        name: str = "",
    ) -> None:
        """Configure the server. By default it counts as ready once it listens on `port`."""
        self.port = port
        self.address = f"{HOST}:{port}"
        self.log_path = folder / (f"{name}.log" if name else f"server-{port}.log")
        self.started_at = 0.0
        """The value of `time.monotonic()` when the process was last started."""
        self._folder = folder
        self._command = [str(part) for part in command]
        self._name = name or Path(self._command[0]).name
        self._environment = {**os.environ, **(variables or {})}
        self._is_ready = is_ready or (lambda: _is_listening(port))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGKILL)

    @property
    def pid(self) -> int:
        """The process id. The server must have been started."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """True if the process is alive. The server must have been started."""
        return self._process.poll() is None

    def start(self) -> None:
        """Start the server and wait until it is ready, or raise ProcessFailed."""
        self.started_at = time.monotonic()
        with self.log_path.open("ab") as log:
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
            self._wait(self._has_started, "become ready")
        except BaseException:
            self.stop(signal.SIGKILL)
            raise

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Signal the server and its child processes, and wait for the server to exit."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, number)
            self._process.wait()
        self._wait(lambda: not _is_listening(self.port), "close its port")

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the server for the duration of a block. It keeps its ports and data."""
        self.stop()
        try:
            yield
        finally:
            self.start()

    def log(self) -> str:
        """Return everything that the server has printed."""
        return self.log_path.read_text(errors="replace")

    def _has_started(self) -> bool:
        if (code := self._process.poll()) is not None:
            raise self._failed(f"exited with code {code}")
        return self._is_ready()

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise self._failed(f"did not {what} within {TIMEOUT_S} s")
            time.sleep(_POLL_S)

    def _failed(self, what: str) -> ProcessFailed:
        log = self.log()[-_SHOWN_LOG_CHARACTERS:].strip()
        last = log.rpartition("\n")[2]
        hint = f"last log line: {last}" if last else "its log is empty"
        return ProcessFailed(f"{self._name} {what}", hint=hint, log=log)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def write_settings(path: Path, settings: Mapping[str, object], separator: str = "=") -> Path:
    """Write one setting on each line of a file, and return its path."""
    path.write_text("".join(f"{name}{separator}{value}\n" for name, value in settings.items()))
    return path


def class_path(group: str, artifact: str, version: str) -> str:
    """Return the Java class path of a Maven artifact and its dependencies, installing them once."""

    def install(folder: Path) -> None:
        from_maven(folder, f"{group}:{artifact}:{version}")

    return f"{cached(f'{artifact}-{version}', install)}/lib/*"


def kafka_class_path() -> str:
    """Return the class path of the Kafka broker, installing it once."""
    return class_path("org.apache.kafka", "kafka_2.13", KAFKA_VERSION)


def rabbitmq_prefix() -> Path:
    """Return the directory that holds RabbitMQ and Erlang, installing them once."""

    def install(folder: Path) -> None:
        from_conda_forge(folder, f"rabbitmq-server={RABBITMQ_VERSION}")

    return cached(RABBITMQ_PACKAGE, install)


def quix_streams_path() -> Path:
    """Return a directory for `PYTHONPATH` that holds Quix Streams, installing it once.

    It needs older releases of confluent-kafka and pydantic, so it stays out of this environment.
    """

    def install(folder: Path) -> None:
        run(sys.executable, "-m", "pip", "install", "--target", folder, QUIX_STREAMS)

    return cached(f"{QUIX_STREAMS.replace('==', '-')}-{sys.implementation.cache_tag}", install)


def kafka(
    folder: Path,
    settings: Mapping[str, object] | None = None,
    *,
    listeners: Mapping[str, int] | None = None,
    java: Sequence[str] = FULL_SPEED_JAVA,
    node: int = 1,
    controller_port: int | None = None,
) -> Server:
    """Format `folder` for a Kafka node, and return the server without starting it.

    `listeners` maps further security protocols, such as `SASL_PLAINTEXT`, to their ports. Node 1 is
    also the controller. The nodes of a cluster must be given the same `controller_port`.
    """
    port, controller_port = free_port(), controller_port or free_port()
    for_clients = {"PLAINTEXT": port, **(listeners or {})}
    ports = {**for_clients, "CONTROLLER": controller_port} if node == 1 else for_clients
    protocols = [f"{name}:{name}" for name in for_clients]
    defaults = {
        "process.roles": "broker,controller" if node == 1 else "broker",
        "node.id": node,
        "listeners": ",".join(f"{name}://{HOST}:{number}" for name, number in ports.items()),
        "listener.security.protocol.map": ",".join([*protocols, "CONTROLLER:PLAINTEXT"]),
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{HOST}:{controller_port}",
        "log.dirs": folder.absolute() / "data",
        "log.cleaner.enable": "false",
        "auto.create.topics.enable": "false",
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "share.coordinator.state.topic.num.partitions": 1,
        "share.coordinator.state.topic.replication.factor": 1,
        "share.coordinator.state.topic.min.isr": 1,
    }
    file = write_settings(folder.absolute() / "server.properties", {**defaults, **(settings or {})})
    jars = ("-cp", kafka_class_path())
    formatting = ("kafka.tools.StorageTool", "format", "-t", "ringlogTestClusterId0A", "-c", file)
    run(*QUICK_JAVA, *jars, *formatting)
    return Server(folder, [*java, *jars, "kafka.Kafka", file], port)


@contextmanager
def rabbitmq(folder: Path, settings: Mapping[str, object] | None = None) -> Iterator[Server]:
    """Run RabbitMQ and its Erlang port mapper during the block, with their files in `folder`."""
    prefix, folder = rabbitmq_prefix(), folder.absolute()
    port, epmd_port = free_port(), free_port()
    loopback = {"listeners.tcp.1": f"{HOST}:{port}", "distribution.listener.interface": HOST}
    file = write_settings(folder / "rabbitmq.conf", {**loopback, **(settings or {})})
    variables = {
        "PATH": f"{prefix}/bin:{os.environ['PATH']}",
        "HOME": str(folder),
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_ALLOW_INPUT": "true",  # Makes the start script exec Erlang instead of forking.
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-noinput +sbwt none +sbwtdcpu none +sbwtdio none",
        "RABBITMQ_NODENAME": "test@localhost",
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_CONFIG_FILE": str(file),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder / "logs"),
    }
    epmd = [prefix / "bin/epmd", "-address", HOST, "-port", epmd_port]
    command = [prefix / "lib/rabbitmq/sbin/rabbitmq-server"]
    with (
        Server(folder, epmd, epmd_port, variables=variables),
        Server(folder, command, port, variables=variables) as server,
    ):
        yield server
