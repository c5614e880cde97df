"""Type stubs for the parts of kazoo.handlers.threading that registry/zookeeper/ uses."""

import socket
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

class KazooTimeoutError(Exception): ...

class AsyncResult(Generic[T]):
    def get(self, block: bool = ..., timeout: float | None = ...) -> T: ...
    def wait(self, timeout: float | None = ...) -> bool: ...

class SequentialThreadingHandler:
    def __init__(self) -> None: ...
    def spawn(
        self, func: Callable[..., object], *args: object, **kwargs: object
    ) -> threading.Thread: ...
    def create_connection(
        self,
        address: tuple[str, int],
        hostname: str | None = ...,
        timeout: float | None = ...,
        **options: object,
    ) -> socket.socket: ...
