"""Brokers of one cluster as child processes on loopback, each of which may be killed and come back.

Owns who is in the cluster, and where. Serves `tools/cluster` and the tests. Must not know what the
brokers hold, how a process is run (`tools.launch.broker_process`), nor how ZooKeeper is
(`tools.launch.zookeeper_server`).

    with LocalCluster(folder, zookeeper.hosts) as cluster:
        cluster.kill_broker(2)
        with cluster.admin() as admin: ...
"""

import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from ringlog.client.admin.sync import Admin
from ringlog.tools.launch.broker_process import PROGRAM, BrokerFailed, BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port, is_free

PORTS_PER_BROKER = 10


@dataclass(frozen=True)
class BrokerPlace:
    """Where one broker is; the same over all its starts."""

    broker_id: int
    address: str
    peer_address: str
    folder: Path
    zookeeper: str
    """Addresses of ZooKeeper as this broker sees them: a test may put a proxy between."""

    @property
    def name(self) -> str:
        """Of its files in the folder."""
        return f"broker-{self.broker_id}"

    @property
    def data(self) -> Path:
        """Its data directory."""
        return self.folder / self.name


class LocalBroker(BrokerProcess):
    """One broker's process."""

    def __init__(
        self,
        place: BrokerPlace,
        settings: Mapping[str, str],
        options: Sequence[str],
        program: Sequence[str] = PROGRAM,
    ) -> None:
        """`settings` by name of the environment, `options` behind those of the place."""
        self.place = place
        super().__init__(
            place.folder,
            [
                *("--id", str(place.broker_id), "--peer-listen", place.peer_address),
                *("--zookeeper", place.zookeeper, *options),
            ],
            name=place.name,
            address=place.address,
            settings=settings,
            program=program,
        )


class LocalCluster:
    """Brokers 1 to N in `folder`, running inside a `with`; ports and data survive their deaths."""

    def __init__(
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
    ) -> None:
        """Nothing is started yet.

        Args:
            folder: gets `broker-N` (data), `broker-N.log` and `broker-N.ready`; made if absent.
            zookeeper: what `--zookeeper` takes.
            brokers: how many, at least 1.
            base_port: port of broker 1, for brokers the next; the others 10 behind it each.
                None takes free ones.
            zookeeper_of: other addresses of ZooKeeper for some brokers, by broker id.
            hosts: other addresses than 127.0.0.1 to listen at, by broker id.
            programs: by broker id, what runs `ringlog` in the place of `PROGRAM`.
            settings: of all brokers, by environment variable (`RINGLOG_...`).
            options: of all brokers, behind `ringlog broker` and its places.
        """
        self.folder = folder
        own = zookeeper_of or {}
        self._brokers: dict[int, LocalBroker] = {}
        for broker_id in range(1, brokers + 1):
            port, peer_port = _ports(broker_id, base_port)
            host = (hosts or {}).get(broker_id, HOST)
            place = BrokerPlace(
                broker_id,
                address=f"{host}:{port}",
                peer_address=f"{host}:{peer_port}",
                folder=folder,
                zookeeper=own.get(broker_id, zookeeper),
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
            error.add_note(f"log of broker {broker.place.broker_id} ends:\n{broker.log_end()}")
        self.kill()

    @property
    def brokers(self) -> list[LocalBroker]:
        """All of them, by id."""
        return list(self._brokers.values())

    @property
    def addresses(self) -> list[str]:
        """`HOST:PORT` of each broker for clients, by id, also of those that are down."""
        return [broker.address for broker in self.brokers]

    @property
    def bootstrap_servers(self) -> str:
        """All addresses as clients take them."""
        return ",".join(self.addresses)

    def broker(self, broker_id: int) -> LocalBroker:
        """The broker with that id."""
        return self._brokers[broker_id]

    def taken_ports(self) -> list[str]:
        """Addresses of brokers at which somebody listens already."""
        places = [broker.place for broker in self.brokers if not broker.is_running]
        wanted = [each for place in places for each in (place.address, place.peer_address)]
        return [each for each in wanted if not is_free(int(each.rpartition(":")[2]))]

    def start(self) -> None:
        """Start all brokers that do not run, at once, and wait until each serves.

        Raises:
            BrokerFailed: one did not start. The others are left as they are.
        """
        starting = [broker for broker in self.brokers if not broker.is_running]
        for broker in starting:
            broker.spawn()
        for broker in starting:
            broker.wait_until_ready()

    def start_broker(self, broker_id: int) -> None:
        """Start one and wait until it serves.

        Raises:
            BrokerFailed: it did not start.
        """
        self.broker(broker_id).start()

    def stop_broker(self, broker_id: int) -> None:
        """End one in order.

        Raises:
            BrokerFailed: it did not end in order, or had ended badly before.
        """
        self.broker(broker_id).stop()

    def kill_broker(self, broker_id: int) -> None:
        """Kill -9."""
        self.broker(broker_id).kill()

    def restart_broker(self, broker_id: int) -> None:
        """End one in order and start it again.

        Raises:
            BrokerFailed: it did not end in order or did not start.
        """
        self.stop_broker(broker_id)
        self.start_broker(broker_id)

    def pause_broker(self, broker_id: int) -> None:
        """Let it run no further (SIGSTOP) until it is resumed; it stands still on return."""
        broker = self.broker(broker_id)
        broker.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, broker.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume_broker(self, broker_id: int) -> None:
        """Let a paused one go on."""
        self.broker(broker_id).signal(signal.SIGCONT)

    def died(self) -> list[LocalBroker]:
        """Brokers that ended by themselves since they were started."""
        return [broker for broker in self.brokers if broker.exit_code is not None]

    def stop(self) -> None:
        """End all in order: all are asked first, so that the ends overlap.

        Raises:
            BrokerFailed: the first that did not end in order; all have ended.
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
        """Kill -9 of all."""
        for broker in self.brokers:
            broker.kill()

    def admin(self, *, request_timeout_ms: int = 30_000) -> Admin:
        """An administrator's client of this cluster; close it, or use `with`."""
        return Admin(self.addresses, request_timeout_ms=request_timeout_ms)


def _ports(broker_id: int, base_port: int | None) -> tuple[int, int]:
    """(for clients, for brokers)."""
    if base_port is None:
        return free_port(), free_port()
    first = base_port + PORTS_PER_BROKER * (broker_id - 1)
    return first, first + 1
