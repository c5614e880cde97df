"""Limits the CPU time of a child process, as a container's limit does, but without privileges."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.launch.broker_process import BrokerProcess

PERIOD_S = 0.1
POLL_S = 0.002


@contextmanager
def cpu_limit(broker: BrokerProcess, cores: float) -> Iterator[None]:
    """Pause the broker whenever it has used its share of a period."""
    is_over = threading.Event()

    def enforce() -> None:
        with suppress(OSError):  # the broker has exited, which its owner reports
            allowed_s = usage_of(broker.pid).cpu_s
            while not is_over.is_set():
                end_s = time.monotonic() + PERIOD_S
                used_s = usage_of(broker.pid).cpu_s
                # Unused time is lost, and an overrun is taken from the next periods.
                allowed_s = min(used_s, allowed_s) + cores * PERIOD_S
                if used_s < allowed_s:
                    broker.signal(signal.SIGCONT)
                while usage_of(broker.pid).cpu_s < allowed_s and time.monotonic() < end_s:
                    is_over.wait(POLL_S)
                broker.signal(signal.SIGSTOP)
                is_over.wait(max(0, end_s - time.monotonic()))

    thread = threading.Thread(target=enforce, name="ringlog-cpu-limit", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
        broker.signal(signal.SIGCONT)
