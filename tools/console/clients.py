"""The one place where the console and `ringlog top` create their clients."""

from typing import Any

from ringlog.client import Admin, BatchProducer, Consumer, Credentials
from ringlog.client.runtime.credentials import CredentialsSource

TIMEOUT_MS = 10_000
_FETCH_BYTES = 256 * 1024


class Clients:
    """One shared admin client, and short-lived consumers and producers with the same settings."""

    def __init__(
        self,
        bootstrap_servers: str | None,
        timeout_ms: int = TIMEOUT_MS,
        credentials: CredentialsSource = None,
    ) -> None:
        self.timeout_ms = timeout_ms
        self._settings: dict[str, Any] = {
            "bootstrap_servers": bootstrap_servers,
            "credentials": credentials,
            "client_id": "ringlog-console",
            "request_timeout_ms": timeout_ms,
            "bootstrap_timeout_ms": timeout_ms // 2,
        }
        self.admin = Admin(**self._settings)

    def with_key(self, credentials: Credentials) -> "Clients":
        """Return new clients of the same cluster that act as a user. The caller closes them."""
        return Clients(self._settings["bootstrap_servers"], self.timeout_ms, credentials)

    def consumer(self, *, wait_ms: int) -> Consumer:
        """Create a consumer that has no group and prefetches little. The caller closes it."""
        return Consumer(
            fetch_max_wait_ms=wait_ms,
            max_partition_fetch_bytes=_FETCH_BYTES,
            buffer_memory=16 * _FETCH_BYTES,
            **self._settings,
        )

    def producer(self) -> BatchProducer:
        """Create a producer that sends each record at once. The caller closes it."""
        return BatchProducer(
            linger_ms=0,
            max_block_ms=self.timeout_ms,
            delivery_timeout_ms=2 * self.timeout_ms,
            **self._settings,
        )

    def close(self) -> None:
        """Close the admin client."""
        self.admin.close()
