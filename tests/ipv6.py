"""For tests over `[::1]`, where libzmq ends a connection in another way than over IPv4."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ringlog.client.network.io_thread import Client
from ringlog.tools.launch.ports import is_free

PATIENCE_S = 60

needs_ipv6 = pytest.mark.skipif(not is_free(0, "::1"), reason="this machine has no IPv6 loopback")


@contextmanager
def held_up(*clients: Client) -> Iterator[None]:
    """Their IO threads stand still within the block: they send before they hear of an end."""
    standing, over = threading.Semaphore(0), threading.Event()

    def stand(_now_ms: int) -> None:
        standing.release()
        over.wait()

    try:
        for client in clients:
            client.post(stand)
            assert standing.acquire(timeout=PATIENCE_S)
        yield
    finally:
        over.set()
