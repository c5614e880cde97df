"""Type stubs for the parts of nats-py that tools/bench/nats_peer.py uses."""

from collections.abc import Awaitable, Callable

from nats.js import JetStreamContext

class NATS:
    def jetstream(self) -> JetStreamContext: ...
    async def close(self) -> None: ...

async def connect(
    servers: str,
    *,
    max_reconnect_attempts: int,
    error_cb: Callable[[Exception], Awaitable[None]],
) -> NATS: ...
