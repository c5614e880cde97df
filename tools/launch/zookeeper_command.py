"""The `tools/zookeeper` command, which runs one ZooKeeper server in the foreground.

It uses only the standard library, so it works before ringlog's dependencies are installed.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from ringlog.tools.launch.signals import interruptible
from ringlog.tools.launch.zookeeper_server import ZooKeeperFailed, ZooKeeperServer

DEFAULT_PORT = 2181
DEFAULT_FOLDER = "ringlog-data.zookeeper"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ZooKeeper until a signal arrives. Return 1 if it failed to start or exited, else 0."""
    options = _parser().parse_args(arguments)
    folder = options.data_dir.absolute()
    server = ZooKeeperServer(folder, port=options.port)
    try:
        with interruptible():
            _run(server)
    except ZooKeeperFailed as error:
        print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
        return 1
    return 0


def _run(server: ZooKeeperServer) -> None:
    try:
        server.start()
        print(f"ZooKeeper serves on {server.address}, process {server.pid}")
        print(f"data in {server.data}, log in {server.log_path}")
        print(f"start a broker with: ringlog broker --id N --zookeeper {server.address}")
        print("Press Ctrl-C to stop.", flush=True)
        server.wait()
        raise server.failed("ZooKeeper exited unexpectedly")
    finally:
        server.stop()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tools/zookeeper",
        description="Run one ZooKeeper server on 127.0.0.1.",
        allow_abbrev=False,
    )
    parser.add_argument("--port", type=_port, default=DEFAULT_PORT, help="default %(default)s")
    parser.add_argument(
        "--data-dir", type=Path, default=Path(DEFAULT_FOLDER), help="default ./%(default)s"
    )
    return parser


def _port(text: str) -> int:
    port = int(text)
    if not 1 <= port <= 65_535:
        raise argparse.ArgumentTypeError(f"the port must be between 1 and 65535, got {text}")
    return port


if __name__ == "__main__":
    sys.exit(main())
