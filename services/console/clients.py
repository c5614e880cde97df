"""The one place where the console and `ringlog top` create their clients."""

import time
from typing import Any

from ringlog.client import Admin, BatchProducer, Consumer, Credentials, InvalidArgument, Record
from ringlog.client.fetch.gaps import accept_gaps, raise_lost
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
        registry: str | None = None,
    ) -> None:
        self.timeout_ms, self.registry, self._schemas = timeout_ms, registry, None
        self._problem = ("", 0.0)
        if registry is not None:
            from ringlog.schemas import SchemaRegistry, readable  # needs the extra `schemas`

            client = SchemaRegistry(registry, credentials=credentials, timeout=timeout_ms / 2000)
            self._schemas = readable.Readable(client)
        self._settings: dict[str, Any] = {
            "bootstrap_servers": bootstrap_servers,
            "credentials": credentials,
            "client_id": "ringlog-console",
            "request_timeout_ms": timeout_ms,
            "bootstrap_timeout_ms": timeout_ms // 2,
        }
        self.admin = Admin(**self._settings)

    @property
    def servers(self) -> str:
        """The addresses at which the clients look for the cluster, if they were given."""
        return str(self._settings["bootstrap_servers"] or "")

    def with_key(self, credentials: Credentials) -> Clients:
        """Return new clients of the same cluster that act as a user. The caller closes them."""
        servers = self._settings["bootstrap_servers"]
        return Clients(servers, self.timeout_ms, credentials, self.registry)

    def ask_registry(self, *path: object, query: str = "") -> Any:  # noqa: ANN401 it is JSON
        """Get a resource of the schema registry."""
        if self._schemas is None:
            hint = "start the console with --schema-registry URL"
            raise InvalidArgument("the console knows no schema registry", hint=hint)
        return self._schemas.registry.call("GET", *path, query=query)

    def readable(self, record: Record) -> Record:
        """Return a record with its Avro or JSON Schema key and value as JSON, if possible."""
        if self._schemas is not None:
            record, error = self._schemas(record)
            if error is not None:
                self._problem = (f"Some records are not decoded: {error}", time.monotonic())
        return record

    def schema_problem(self, since_s: float) -> str:
        """Return why `readable` has failed since a monotonic time, or an empty string."""
        text, at_s = self._problem
        return text if at_s >= since_s else ""

    def consumer(self, *, wait_ms: int, allow_gaps: bool = True) -> Consumer:
        """Create a consumer that has no group and prefetches little. The caller closes it."""
        consumer: Consumer = Consumer(
            on_lost=accept_gaps if allow_gaps else raise_lost,
            fetch_max_wait_ms=wait_ms,
            max_partition_fetch_bytes=_FETCH_BYTES,
            buffer_memory=16 * _FETCH_BYTES,
            **self._settings,
        )
        consumer._poller.deserializing.passes_chunked = True  # noqa: SLF001 it shows what is stored
        return consumer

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
