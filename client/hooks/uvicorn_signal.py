"""Wraps `signal.raise_signal`, with which uvicorn ends its process without any exit hook."""

import functools
import signal
import sys
from collections.abc import Callable

from ringlog.client.network import lost_records, shutdown

deliver_in_loop: Callable[[Callable[[], None]], None] = lambda then: then()  # noqa: E731 replaced
"""`client.aio.shutdown` replaces this, because uvicorn raises its signal in the event loop."""


@functools.cache
def install() -> None:
    """Wrap it even if uvicorn is not loaded, because a program may import uvicorn last."""
    signal.raise_signal = functools.partial(_raise_signal, signal.raise_signal)


def _raise_signal(raise_now: Callable[[int], None], number: int, /) -> None:
    def end() -> None:
        try:
            shutdown.close_senders()
            lost_records.on_exit()
        finally:
            raise_now(number)

    is_stop = number in (signal.SIGTERM, signal.SIGINT) and "uvicorn.server" in sys.modules
    if is_stop and signal.getsignal(number) is signal.SIG_DFL:
        deliver_in_loop(end)
    else:
        raise_now(number)
