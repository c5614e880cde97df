"""`tools/cluster`: ZooKeeper and brokers in the foreground, for a user who tries a cluster.

Owns the options, the table and the reports. Must not know how a server is started
(`tools.launch.zookeeper_server`, `tools.launch.local_cluster`).
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from ringlog.tools.launch.broker_process import BrokerFailed
from ringlog.tools.launch.local_cluster import PORTS_PER_BROKER, LocalBroker, LocalCluster
from ringlog.tools.launch.signals import interruptible
from ringlog.tools.launch.zookeeper_server import ZooKeeperFailed, ZooKeeperServer

DEFAULT_PORT = 5_555
DEFAULT_FOLDER = "ringlog-data.cluster"
_LOOK_EVERY_S = 0.25


class ClusterFailed(Exception):
    """The cluster cannot be started as asked; `hint` names what to do."""

    def __init__(self, message: str, *, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def main(arguments: Sequence[str] | None = None) -> int:
    """Run it until a signal comes; the exit code, 1 when something failed or died by itself.

    A broker that somebody ended in order (SIGTERM) is no failure.
    """
    options = _parser().parse_args(arguments)
    run = ClusterRun(options.data_dir.absolute(), options.brokers, options.base_port)
    try:
        with interruptible():
            run.run(options.zookeeper)
    except (BrokerFailed, ZooKeeperFailed, ClusterFailed) as error:
        print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
        return 1
    return 1 if run.has_losses else 0


class ClusterRun:
    """One run of `tools/cluster`."""

    def __init__(self, folder: Path, brokers: int, base_port: int) -> None:
        self._folder = folder
        self._brokers = brokers
        self._base_port = base_port
        self._zookeeper: ZooKeeperServer | None = None
        self._reported: set[int] = set()
        """Process ids of what ended by itself and has been told."""
        self.has_losses = False
        """Whether a server died by itself; ending in order is none."""

    def run(self, zookeeper: str | None) -> None:
        """Start all, show the table, and watch until a signal comes; ends all it started.

        Raises:
            ClusterFailed: a port is taken, or the ports do not fit.
            ZooKeeperFailed: ZooKeeper did not start.
            BrokerFailed: a broker did not start, or not all ended in order.
        """
        if self._own_port() > 65_535:
            raise ClusterFailed(
                f"{self._brokers} brokers do not fit between port {self._base_port} and 65535",
                hint="choose a lower --base-port",
            )
        self._folder.mkdir(parents=True, exist_ok=True)
        hosts = zookeeper
        if hosts is None:
            self._zookeeper = ZooKeeperServer(self._folder / "zookeeper", port=self._own_port())
            hosts = self._zookeeper.address
        cluster = LocalCluster(
            self._folder, hosts, brokers=self._brokers, base_port=self._base_port
        )
        taken = cluster.taken_ports()
        if taken:
            raise ClusterFailed(
                f"{', '.join(taken)} taken", hint="choose other ports with --base-port"
            )
        try:
            if self._zookeeper is not None:
                self._zookeeper.start()
            cluster.start()
            self._show(cluster, hosts)
            self._watch(cluster)
        finally:
            self._end(cluster)

    def _own_port(self) -> int:
        """ZooKeeper's port: behind the brokers', so that the same options give the same again."""
        return self._base_port + PORTS_PER_BROKER * self._brokers

    def _show(self, cluster: LocalCluster, hosts: str) -> None:
        rows = [("broker", "clients", "brokers", "process", "data")]
        for broker in cluster.brokers:
            place = broker.place
            rows.append(
                (
                    *(str(place.broker_id), place.address, place.peer_address),
                    *(str(broker.pid), str(place.data)),
                )
            )
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = [
            "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
            for row in rows
        ]
        lines.append(f"ZooKeeper {hosts}")
        lines.append(f"logs {self._folder}/broker-N.log")
        lines.append(f"export RINGLOG_BOOTSTRAP_SERVERS={cluster.bootstrap_servers}")
        lines.append("Ctrl-C ends it.")
        print("\n".join(lines), flush=True)

    def _watch(self, cluster: LocalCluster) -> None:
        """Report who ends, until there is nothing left to be used (or a signal ends this)."""
        is_told = False
        while True:
            # Asked before the report: one that dies between the two is told in the next round.
            anybody_runs = any(broker.is_running for broker in cluster.brokers)
            for broker in cluster.died():
                self._report(broker)
            self._report_zookeeper()
            if not anybody_runs:
                stays_for = self._stays_for(cluster)
                if not stays_for:
                    _say("no broker of this cluster runs any more: tools/cluster ends")
                    return
                if not is_told:
                    _say(f"no broker started here runs any more; {stays_for}; Ctrl-C ends it")
                    is_told = True
            time.sleep(_LOOK_EVERY_S)

    def _stays_for(self, cluster: LocalCluster) -> str:
        """What is left although all brokers have ended; empty: nothing."""
        if self._zookeeper is not None and self._zookeeper.is_running:
            return "ZooKeeper stays for those that you start by hand"
        taken = cluster.taken_ports()
        return f"somebody serves at {', '.join(taken)}" if taken else ""

    def _report(self, broker: LocalBroker) -> None:
        if broker.pid in self._reported:
            return
        self._reported.add(broker.pid)
        again = f"start it again: {broker.command_line()}"
        if broker.exit_code == 0:
            _say(f"broker {broker.place.broker_id} ended in order; {again}")
            return
        self.has_losses = True
        failure = broker.failed(f"died: {_cause(broker.exit_code)}")
        _say(f"error: {failure}\nhint: {again}")

    def _report_zookeeper(self) -> None:
        server = self._zookeeper
        if server is None or server.is_running or server.pid in self._reported:
            return
        self._reported.add(server.pid)
        self.has_losses = True
        _say(
            f"error: ZooKeeper died; its log ends:\n{server.log()}\n"
            f"hint: start it again: tools/zookeeper --port {server.port} "
            f"--data-dir {server.folder}"
        )

    def _end(self, cluster: LocalCluster) -> None:
        for broker in cluster.died():  # told already; it is not to be told as a failure to stop
            broker.kill()
        try:
            cluster.stop()
        finally:
            if self._zookeeper is not None:
                self._zookeeper.stop()


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _cause(code: int | None) -> str:
    assert code is not None
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tools/cluster", description="A cluster on 127.0.0.1.", allow_abbrev=False
    )
    parser.add_argument("--brokers", type=_count, default=3, metavar="N", help="default 3")
    parser.add_argument(
        "--base-port", type=_port, default=DEFAULT_PORT, metavar="N", help="default %(default)s"
    )
    parser.add_argument(
        "--data-dir", type=Path, default=Path(DEFAULT_FOLDER), help="default ./%(default)s"
    )
    parser.add_argument("--zookeeper", metavar="HOST:PORT", help="default: one is started")
    return parser


def _count(text: str) -> int:
    count = int(text)
    if not 1 <= count <= 100:
        raise argparse.ArgumentTypeError(f"{text} brokers: 1 to 100 are possible")
    return count


def _port(text: str) -> int:
    port = int(text)
    if not 1 <= port <= 65_535:
        raise argparse.ArgumentTypeError(f"{text} is no port: 1 to 65535")
    return port


if __name__ == "__main__":
    sys.exit(main())
