"""Finding out whether an address can be reached, without blocking the event loop.

Owns waiting for one attempt to connect. The attempt and its texts are those of `client.dialling`.

Invariants:
    ADI1 Nothing of an attempt outlives it, cancelled or not, but the look-up of a name: nothing can
         end that, and nothing waits for it, not even the end of the program.
"""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from ringlog.client.aio.waiting import aside
from ringlog.client.config import split_address
from ringlog.client.dialling import Dialled, Progress, attempt, in_order, unresolved


async def dial(
    address: str, timeout_s: float, in_vain: Sequence[str] = (), progress: Progress | None = None
) -> Dialled:
    """Resolve `host:port` and try its addresses, as `client.dialling.dial` does."""
    loop = asyncio.get_running_loop()
    host, port = split_address(address)
    try:
        resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        with (progress or Progress()).looking_up(host):
            found = await aside(loop, resolve, daemon=True)
    except (OSError, UnicodeError) as error:
        return unresolved(host, error)
    with closing(attempt(in_order(found, port, in_vain), port, timeout_s, loop.time)) as steps:
        while not isinstance(step := next(steps), Dialled):
            await _writable(loop, *step)
    return step


async def _writable(
    loop: asyncio.AbstractEventLoop, descriptors: Sequence[int], wait_s: float
) -> None:
    ready = asyncio.Event()
    try:
        for descriptor in descriptors:
            loop.add_writer(descriptor, ready.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await ready.wait()
    finally:
        for descriptor in descriptors:
            loop.remove_writer(descriptor)
