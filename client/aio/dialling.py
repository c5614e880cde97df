"""Finding out whether an address can be reached, without blocking the event loop.

Owns one attempt to connect. Its texts are those of `client.dialling`.

Invariants:
    ADI1 Nothing of an attempt outlives it, cancelled or not, but the look-up of a name: nothing can
         end that, and nothing waits for it, not even the end of the program.
"""

import asyncio
import socket
from collections.abc import Sequence
from functools import partial

from ringlog.client.aio.waiting import aside
from ringlog.client.config import split_address
from ringlog.client.dialling import (
    NO_ADDRESS,
    SHARES,
    Dialled,
    in_order,
    reached,
    unconnected,
    unresolved,
)


async def dial(address: str, timeout_s: float, in_vain: Sequence[str] = ()) -> Dialled:
    """Resolve `host:port` and try each of its addresses, as `client.dialling.dial` does."""
    loop = asyncio.get_running_loop()
    host, port = split_address(address)
    try:
        resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        found = await aside(loop, resolve, daemon=True)
    except (OSError, UnicodeError) as error:
        return unresolved(host, error)
    reason = NO_ADDRESS
    timeout_s /= min(len(found), SHARES) or 1
    for family, kind, protocol, _, place in in_order(found, port, in_vain):
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.setblocking(False)  # noqa: FBT003 the signature is the standard library's
                async with asyncio.timeout(timeout_s):
                    await loop.sock_connect(probe, place)
        except OSError as error:
            reason = unconnected(error, timeout_s)
        else:
            return reached(family, place[0], port)
    return Dialled(None, reason)
