"""Shows the Avro and JSON Schema keys and values of records as JSON."""

from msgspec.structs import replace

from ringlog.client import Record
from ringlog.client.clock import monotonic
from ringlog.schemas.registry import SchemaRefused, SchemaRegistry, SchemaRegistryUnavailable
from ringlog.schemas.wire import Reader, schema_id

RETRY_S = 10.0
"""How long a schema that could not be fetched is not asked for again."""
_MAX_FAILURES = 1_000


class Readable:
    """Converts records for display. What cannot be decoded stays as it is."""

    def __init__(self, registry: SchemaRegistry) -> None:
        self.registry = registry
        self._reader = Reader(registry)
        self._failed: dict[int | None, tuple[float, Exception]] = {}
        """The recent failures by schema id. None stands for all ids."""

    def __call__(self, record: Record) -> tuple[Record, Exception | None]:
        """Return the record with JSON in place of what was decoded, and why the rest was not."""
        (key, key_error), (value, error) = self._json(record.key), self._json(record.value)
        if key is not record.key or value is not record.value:
            record = replace(record, key=key, value=value)
        # A binary key can look like the wire format by chance.
        return record, error or (None if isinstance(key_error, ValueError) else key_error)

    def _json(self, data: bytes | None) -> tuple[bytes | None, Exception | None]:
        if data is None or (number := schema_id(data)) is None:
            return data, None
        failure = self._failed.get(None) or self._failed.get(number)
        if failure is not None and monotonic() < failure[0]:
            return data, failure[1]
        if failure is not None or len(self._failed) > _MAX_FAILURES:
            self._failed = {}
        try:
            return self._reader.read_json(data), None
        except (ValueError, SchemaRefused, SchemaRegistryUnavailable) as error:
            if not isinstance(error, ValueError) or isinstance(error.__cause__, SchemaRefused):
                scope = None if isinstance(error, SchemaRegistryUnavailable) else number
                self._failed[scope] = (monotonic() + RETRY_S, error)
            return data, error
