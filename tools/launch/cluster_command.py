"""The `tools/cluster` command, which runs ZooKeeper and several brokers in the foreground."""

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
_POLL_INTERVAL_S = 0.25


class ClusterFailed(Exception):
    """The cluster cannot start with the given options. `hint` suggests a fix."""

    def __init__(self, message: str, *, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the cluster until a signal arrives, and return the exit code.

    The code is 1 if a server failed to start, crashed or did not stop cleanly. A broker that the
    user shuts down with SIGTERM does not count as a failure.
    """
    options = _parser().parse_args(arguments)
    run = ClusterRun(options.data_dir.absolute(), options.brokers, options.base_port)
    try:
        with interruptible():
            run.run(options.zookeeper)
    except (BrokerFailed, ZooKeeperFailed, ClusterFailed) as error:
        print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
        return 1
    return 1 if run.has_crashes else 0


class ClusterRun:
    """Starts, monitors and stops the servers of one `tools/cluster` invocation."""

    def __init__(self, folder: Path, brokers: int, base_port: int) -> None:
        self._folder = folder
        self._brokers = brokers
        self._base_port = base_port
        self._zookeeper: ZooKeeperServer | None = None
        self._reported: set[int] = set()
        """Process ids of the servers whose exit has already been reported."""
        self.has_crashes = False
        """True if a server exited unexpectedly. A broker's clean shutdown does not count."""

    def run(self, zookeeper: str | None) -> None:
        """Start the servers, print their addresses, and monitor them until interrupted.

        All servers started here are stopped before this method returns.

        Raises:
            ClusterFailed: A port is in use or above 65535.
            ZooKeeperFailed: ZooKeeper did not start.
            BrokerFailed: A broker did not start or did not stop cleanly.
        """
        if self._zookeeper_port() > 65_535:
            raise ClusterFailed(
                f"{self._brokers} brokers do not fit between port {self._base_port} and 65535",
                hint="choose a lower --base-port",
            )
        self._folder.mkdir(parents=True, exist_ok=True)
        hosts = zookeeper
        if hosts is None:
            self._zookeeper = ZooKeeperServer(
                self._folder / "zookeeper", port=self._zookeeper_port()
            )
            hosts = self._zookeeper.address
        cluster = LocalCluster(
            self._folder, hosts, brokers=self._brokers, base_port=self._base_port
        )
        taken = cluster.taken_ports()
        if taken:
            raise ClusterFailed(
                f"address already in use: {', '.join(taken)}",
                hint="choose other ports with --base-port",
            )
        try:
            if self._zookeeper is not None:
                self._zookeeper.start()
            cluster.start()
            self._show(cluster, hosts)
            self._watch(cluster)
        finally:
            self._stop(cluster)

    def _zookeeper_port(self) -> int:
        """Return ZooKeeper's port, which follows the brokers' ports and is stable across runs."""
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
        lines.append("Press Ctrl-C to stop.")
        print("\n".join(lines), flush=True)

    def _watch(self, cluster: LocalCluster) -> None:
        """Report servers that exit. Return when no part of the cluster is left running."""
        announced = False
        while True:
            # Check before reporting, so that the loop never returns with an exit unreported.
            any_running = any(broker.is_running for broker in cluster.brokers)
            for broker in cluster.died():
                self._report(broker)
            self._report_zookeeper()
            if not any_running:
                reason = self._reason_to_keep_running(cluster)
                if not reason:
                    _print_error("no broker is running any more; exiting")
                    return
                if not announced:
                    _print_error(
                        f"all brokers started here have exited; {reason}; press Ctrl-C to stop"
                    )
                    announced = True
            time.sleep(_POLL_INTERVAL_S)

    def _reason_to_keep_running(self, cluster: LocalCluster) -> str:
        """Describe what still runs after all brokers have exited, or return an empty string."""
        if self._zookeeper is not None and self._zookeeper.is_running:
            return "ZooKeeper keeps running so that you can restart them"
        taken = cluster.taken_ports()
        return f"another process is listening on {', '.join(taken)}" if taken else ""

    def _report(self, broker: LocalBroker) -> None:
        if broker.pid in self._reported:
            return
        self._reported.add(broker.pid)
        restart_hint = f"restart it with: {broker.command_line()}"
        if broker.exit_code == 0:
            _print_error(f"broker {broker.place.broker_id} stopped cleanly; {restart_hint}")
            return
        self.has_crashes = True
        failure = broker.failed(f"died: {_cause(broker.exit_code)}")
        _print_error(f"error: {failure}\nhint: {restart_hint}")

    def _report_zookeeper(self) -> None:
        server = self._zookeeper
        if server is None or server.is_running or server.pid in self._reported:
            return
        self._reported.add(server.pid)
        self.has_crashes = True
        _print_error(
            f"error: ZooKeeper died; last log lines:\n{server.log()}\nhint: restart it "
            f"with: tools/zookeeper --port {server.port} --data-dir {server.folder}"
        )

    def _stop(self, cluster: LocalCluster) -> None:
        for broker in cluster.died():  # already reported, so `stop` must not report it again
            broker.kill()
        try:
            cluster.stop()
        finally:
            if self._zookeeper is not None:
                self._zookeeper.stop()


def _print_error(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _cause(code: int | None) -> str:
    assert code is not None
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tools/cluster", description="Run a cluster on 127.0.0.1.", allow_abbrev=False
    )
    parser.add_argument("--brokers", type=_count, default=3, metavar="N", help="default 3")
    parser.add_argument(
        "--base-port", type=_port, default=DEFAULT_PORT, metavar="N", help="default %(default)s"
    )
    parser.add_argument(
        "--data-dir", type=Path, default=Path(DEFAULT_FOLDER), help="default ./%(default)s"
    )
    parser.add_argument("--zookeeper", metavar="HOST:PORT", help="default: start a new ZooKeeper")
    return parser


def _count(text: str) -> int:
    count = int(text)
    if not 1 <= count <= 100:
        raise argparse.ArgumentTypeError(
            f"the number of brokers must be between 1 and 100, got {text}"
        )
    return count


def _port(text: str) -> int:
    port = int(text)
    if not 1 <= port <= 65_535:
        raise argparse.ArgumentTypeError(f"the port must be between 1 and 65535, got {text}")
    return port


if __name__ == "__main__":
    sys.exit(main())
