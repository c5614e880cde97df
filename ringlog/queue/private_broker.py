"""The broker that `ringlog.init` starts when it is given no address."""

import asyncio
import atexit
import os
import shutil
import tempfile
from pathlib import Path

from ringlog.client import RinglogError
from ringlog.client.runtime.interpreter import check_not_windows
from ringlog.storage.shell import quote
from ringlog.tools.launch.broker_process import BrokerFailed, BrokerProcess
from ringlog.tools.launch.signals import children_tied


class PrivateBroker:
    """A broker process on a free loopback port. It never outlives the thread that started it."""

    def __init__(self, data_dir: Path) -> None:
        check_not_windows("the private broker of `ringlog.init()` without an address")
        # The log and the ready file go into a directory of their own, so that a second process
        # that tries the same data directory cannot disturb them.
        self._process = BrokerProcess(Path(tempfile.mkdtemp(prefix="ringlog-")))
        self._process.data = data_dir
        self._owner = os.getpid()
        atexit.register(self.stop)

    async def start(self) -> str:
        """Start the broker and return its address. Call `stop` even if this fails."""
        with children_tied():
            self._process.spawn()
        try:
            await asyncio.to_thread(self._process.wait_until_ready)
        except BrokerFailed as error:
            data_dir = self._process.data
            if "is in use by process" not in error.log:
                raise RinglogError(f"cannot start a broker in {data_dir}: {error}") from None
            raise RinglogError(
                f"the data directory {data_dir} is in use by another process",
                hint="to share queues, run one broker with `ringlog broker --data-dir "
                f"{quote(data_dir)}` and give its address to every process, as "
                "init(bootstrap_servers=...) or RINGLOG_BOOTSTRAP_SERVERS; for separate queues, "
                "pass another data_dir",
            ) from None
        return self._process.address

    def stop(self) -> None:
        """Stop the broker and wait for it. Do nothing in a forked child, or if it has stopped."""
        if os.getpid() != self._owner:
            return
        atexit.unregister(self.stop)
        self._process.ask_to_stop()
        self._process.wait(30)
        self._process.kill()  # safe, because acknowledged records are already on disk
        shutil.rmtree(self._process.folder, ignore_errors=True)
