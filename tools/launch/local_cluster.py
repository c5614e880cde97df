"""Run a cluster's brokers as child processes on loopback, for `cluster local` and the tests.

Each broker can be stopped, killed, paused and restarted. The caller provides ZooKeeper:

    with LocalCluster(folder, zookeeper.hosts) as cluster:
        cluster.kill_broker(2)
        with cluster.admin() as admin: ...
"""

import os
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from ringlog.client.admin.sync import Admin
from ringlog.client.clock import monotonic
from ringlog.tools.launch.broker_process import PROGRAM, BrokerFailed, BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port, is_free

PORTS_PER_BROKER = 10
ANNOUNCE_DEADLINE_S = 10.0


@dataclass(frozen=True)
class BrokerPlace:
    """The id, addresses and directory of one broker. They stay the same across restarts."""

    broker_id: int
    address: str
    peer_address: str
    folder: Path
    zookeeper: str
    """This broker's ZooKeeper connection string. A test may point it at a proxy."""
    kafka_address: str = ""
    """The address for Kafka clients, or empty for none."""
    metrics_address: str = ""
    """The address for metrics, or empty for none. With port 0, each start takes a free port."""

    @property
    def name(self) -> str:
        """The base name of the broker's data directory, log file and ready file."""
        return f"broker-{self.broker_id}"

    @property
    def data(self) -> Path:
        """The broker's data directory."""
        return self.folder / self.name


class LocalBroker(BrokerProcess):
    """A broker process that belongs to a `LocalCluster`."""

    def __init__(
        self,
        place: BrokerPlace,
        settings: Mapping[str, str],
        options: Sequence[str],
        program: Sequence[str] = PROGRAM,
    ) -> None:
        """Configure the broker. `settings`, `options` and `program` are as in `BrokerProcess`."""
        self.place = place
        super().__init__(
            place.folder,
            [
                *("--id", str(place.broker_id), "--peer-listen", place.peer_address),
                *(("--kafka-listen", place.kafka_address) if place.kafka_address else ()),
                *(("--metrics-listen", place.metrics_address) if place.metrics_address else ()),
                *("--zookeeper", place.zookeeper, *options),
            ],
            name=place.name,
            address=place.address,
            settings=settings,
            program=program,
        )

    def metrics_url(self) -> str:
        """Return the URL that this ready broker has announced, or "" if its log shows none."""
        deadline = monotonic() + ANNOUNCE_DEADLINE_S
        # A thread writes the broker's output, so the line can come later than the ready file.
        while not (found := re.search(r"^metrics on (\S+/metrics)$", self.log(), re.MULTILINE)):
            if not self.place.metrics_address or monotonic() > deadline or self.wait(0.02):
                return ""
        return found[1]


class LocalCluster:
    """A cluster of brokers with ids 1 to N that runs for the duration of a `with` block.

    Each broker keeps its ports and data across restarts.
    """

    def __init__(  # noqa: PLR0913  all but two are optional keywords
        self,
        folder: Path,
        zookeeper: str,
        *,
        brokers: int = 3,
        base_port: int | None = None,
        zookeeper_of: Mapping[int, str] | None = None,
        hosts: Mapping[int, str] | None = None,
        programs: Mapping[int, Sequence[str]] | None = None,
        settings: Mapping[str, str] | None = None,
        options: Sequence[str] = (),
        kafka_port: int | None = None,
        metrics_port: int | None = None,
    ) -> None:
        """Configure the cluster without starting it.

        Args:
            folder: Directory for `broker-N` (data), `broker-N.log` and `broker-N.ready`. Created if
                missing.
            zookeeper: The value of `--zookeeper`.
            brokers: Number of brokers, at least 1.
            base_port: Client port of broker 1. Each further broker adds 10, and a broker's peer
                port is its client port plus 1. None picks free ports.
            zookeeper_of: Overrides of `zookeeper`, by broker id.
            hosts: Listen hosts other than 127.0.0.1, by broker id.
            programs: Overrides of `PROGRAM`, by broker id.
            settings: Settings for all brokers, as environment variables (`RINGLOG_...`).
            options: Extra `ringlog broker` arguments for all brokers.
            kafka_port: Port of broker 1 for Kafka clients. Each further broker adds 10.
            metrics_port: Likewise for metrics. With 0, every broker takes a free port.
        """
        self.folder = folder
        own = zookeeper_of or {}
        self._brokers: dict[int, LocalBroker] = {}
        for broker_id in range(1, brokers + 1):
            port, peer_port = _ports(broker_id, base_port)
            host = (hosts or {}).get(broker_id, HOST)
            own_metrics_port = metrics_port and _ports(broker_id, metrics_port)[0]
            place = BrokerPlace(
                broker_id,
                address=f"{host}:{port}",
                peer_address=f"{host}:{peer_port}",
                folder=folder,
                zookeeper=own.get(broker_id, zookeeper),
                kafka_address=f"{host}:{_ports(broker_id, kafka_port)[0]}" if kafka_port else "",
                metrics_address="" if metrics_port is None else f"{HOST}:{own_metrics_port}",
            )
            program = (programs or {}).get(broker_id, PROGRAM)
            self._brokers[broker_id] = LocalBroker(place, settings or {}, options, program)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            self.stop()
            return
        for broker in self.brokers:
            error.add_note(
                f"last log lines of broker {broker.place.broker_id}:\n{broker.log_end()}"
            )
        self.kill()

    @property
    def brokers(self) -> list[LocalBroker]:
        """All brokers, ordered by id."""
        return list(self._brokers.values())

    @property
    def addresses(self) -> list[str]:
        """The client address (`HOST:PORT`) of every broker, running or not, ordered by id."""
        return [broker.address for broker in self.brokers]

    @property
    def bootstrap_servers(self) -> str:
        """The client addresses as a comma-separated string."""
        return ",".join(self.addresses)

    def broker(self, broker_id: int) -> LocalBroker:
        """Return the broker with the given id."""
        return self._brokers[broker_id]

    def taken_ports(self) -> list[str]:
        """Return the addresses of stopped brokers whose ports another process is using."""
        places = [broker.place for broker in self.brokers if not broker.is_running]
        wanted = [each for place in places for each in (place.address, place.peer_address)]
        wanted += [place.kafka_address for place in places if place.kafka_address]
        wanted += [place.metrics_address for place in places if place.metrics_address]
        return [each for each in wanted if not is_free(int(each.rpartition(":")[2]))]

    def start(self) -> None:
        """Start all stopped brokers in parallel and wait until they are ready.

        Raises:
            BrokerFailed: A broker did not start. The others keep running.
        """
        starting = [broker for broker in self.brokers if not broker.is_running]
        for broker in starting:
            broker.spawn()
        for broker in starting:
            broker.wait_until_ready()

    def start_broker(self, broker_id: int) -> None:
        """Start one broker and wait until it is ready.

        Raises:
            BrokerFailed: The broker did not start.
        """
        self.broker(broker_id).start()

    def stop_broker(self, broker_id: int) -> None:
        """Shut one broker down cleanly.

        Raises:
            BrokerFailed: The broker did not stop cleanly, or it had already crashed.
        """
        self.broker(broker_id).stop()

    def kill_broker(self, broker_id: int) -> None:
        """Kill one broker with SIGKILL."""
        self.broker(broker_id).kill()

    def restart_broker(self, broker_id: int) -> None:
        """Shut one broker down cleanly and start it again.

        Raises:
            BrokerFailed: The broker did not stop cleanly or did not start.
        """
        self.stop_broker(broker_id)
        self.start_broker(broker_id)

    def pause_broker(self, broker_id: int) -> None:
        """Pause one broker with SIGSTOP, and wait until the signal has taken effect."""
        broker = self.broker(broker_id)
        broker.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, broker.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume_broker(self, broker_id: int) -> None:
        """Resume a paused broker with SIGCONT."""
        self.broker(broker_id).signal(signal.SIGCONT)

    def died(self) -> list[LocalBroker]:
        """Return the brokers that have exited without a call to `stop` or `kill`."""
        return [broker for broker in self.brokers if broker.exit_code is not None]

    def stop(self) -> None:
        """Shut all brokers down cleanly, in parallel.

        Raises:
            BrokerFailed: The first failure, raised after all brokers have exited.
        """
        for broker in self.brokers:
            broker.ask_to_stop()
        failures = []
        for broker in self.brokers:
            try:
                broker.stop()
            except BrokerFailed as failure:
                failures.append(failure)
        if failures:
            raise failures[0]

    def kill(self) -> None:
        """Kill all brokers with SIGKILL."""
        for broker in self.brokers:
            broker.kill()

    def admin(self, *, request_timeout_ms: int = 30_000) -> Admin:
        """Return a new `Admin` client for this cluster. The caller must close it."""
        return Admin(self.addresses, request_timeout_ms=request_timeout_ms)


def _ports(broker_id: int, base_port: int | None) -> tuple[int, int]:
    """Return a broker's client port and peer port."""
    if base_port is None:
        return free_port(), free_port()
    first = base_port + PORTS_PER_BROKER * (broker_id - 1)
    return first, first + 1
