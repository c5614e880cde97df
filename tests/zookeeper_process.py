"""A real ZooKeeper for tests, which may be killed, wiped, and set back to yesterday's data."""

import importlib
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.zookeeper_server import Settings, Tls, ZooKeeperServer

TICK_MS = 500
MIN_SESSION_MS = 2 * TICK_MS
"""Sessions may be this short; they end at a multiple of the tick."""
MAX_SESSION_MS = 60_000


@dataclass(frozen=True)
class ZooKeeperRoom:
    """An empty part of a shared server."""

    server: "ZooKeeperProcess"
    hosts: str
    """`HOST:PORT/CHROOT`: what `--zookeeper` takes."""


class ZooKeeperProcess(ZooKeeperServer):
    """One server in `directory`, running inside a `with`. Ports and data survive its death."""

    def __init__(
        self,
        directory: Path,
        *,
        port: int | None = None,
        host: str = HOST,
        tls: Tls | None = None,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        super().__init__(
            directory,
            host=host,
            port=free_port() if port is None else port,
            settings=Settings(
                tick_ms=TICK_MS,
                max_session_ms=MAX_SESSION_MS,
                words="*",
                tls=tls,
                # Nothing that a test asks survives a power cut; each write would wait for the disk.
                more={"forceSync": "no"},
            ),
        )

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None:
            error.add_note(f"log of ZooKeeper {self.address} ends:\n{self.log()}")
        self.kill()

    def restart(self) -> None:
        """Start it on the data and port it had; ends it in order first if it runs."""
        self.stop()
        self.start()

    def wipe(self) -> None:
        """Remove all its data. It must be down."""
        self._must_be_down()
        shutil.rmtree(self.data, ignore_errors=True)

    def backup(self, name: str = "yesterday") -> None:
        """Keep a copy of its data under `name`. It must be down, for a copy in one piece."""
        self._must_be_down()
        with suppress(FileNotFoundError):
            shutil.rmtree(self._kept(name))
        shutil.copytree(self.data, self._kept(name))

    def restore(self, name: str = "yesterday") -> None:
        """Put the copy kept under `name` in the place of its data. It must be down."""
        self.wipe()
        shutil.copytree(self._kept(name), self.data)

    def mntr(self) -> dict[str, str]:
        """Its figures: `zk_` names to their values."""
        lines = self.four_letter("mntr").splitlines()
        pairs = (line.split("\t", 1) for line in lines)
        return {pair[0]: pair[1] for pair in pairs if len(pair) == 2}

    def make_chroot(self, name: str) -> str:
        """Make an empty node `/name` and give the connection string of clients that live in it."""
        # kazoo is untyped; a test's tool needs no stub for four calls.
        client: Any = importlib.import_module("kazoo.client").KazooClient(self.address)
        client.start(timeout=30)
        try:
            client.create(f"/{name}")
        finally:
            client.stop()
            client.close()
        return f"{self.address}/{name}"

    def _kept(self, name: str) -> Path:
        return self.folder / f"kept-{name}"

    def _must_be_down(self) -> None:
        assert not self.is_running, "stop or kill it first"
