"""What `ringlog import kafka` does about the schemas of the records that it copies."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ringlog.archive.schemas import has_records
from ringlog.archive.target import ImportRefused, Target
from ringlog.broker.config.endpoint import Endpoint
from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.owned_topics import SCHEMAS_TOPIC
from ringlog.client.runtime.config import ClientConfig
from ringlog.tools.cli.options import require_extra
from ringlog.tools.cli.output import counted, say

if TYPE_CHECKING:
    from ringlog.services.kafka_import.importer import KafkaImport
    from ringlog.services.kafka_import.registry_import import RegistryImport


@dataclass
class Schemas:
    """The choice of `--source-registry` and `--without-schemas`."""

    url: str | None
    is_left_out: bool
    config: ClientConfig

    def __post_init__(self) -> None:
        if self.url is not None and self.is_left_out:
            raise InvalidArgument(
                "--source-registry contradicts --without-schemas", hint="omit one of them"
            )
        if self.url is not None:
            require_extra("--source-registry", "schemas", "fastavro", "avro", "uvicorn")

    def conflicts(self, run: KafkaImport, target: Target) -> list[str]:
        """Return why the records could be read with the wrong schemas. Nothing is changed."""
        if self.is_left_out:
            return []
        if self.url is not None:
            has_own = has_records(target, SCHEMAS_TOPIC)
            with self._registries(self.url, with_target=has_own) as registries:
                return registries.conflicts()
        if not (names := run.topics_that_need_schemas()):
            return []
        text = (
            f"topic {names[0]!r} seems to hold schema ids, which would mean other schemas on the "
            "target; give --source-registry URL, or --without-schemas to keep using the source's "
            "registry"
        )
        return [text]

    def copy(self, run: KafkaImport, target: Target) -> None:
        """Copy the schemas that the source has now, if asked to. Raises ImportRefused."""
        if self.url is not None:
            with self._registries(self.url, with_target=True) as registries:
                say(f"the target has the source's {counted(registries.copy(), 'schema version')}")
        elif conflicts := self.conflicts(run, target):
            raise ImportRefused(conflicts[0])

    @contextmanager
    def _registries(self, url: str, *, with_target: bool) -> Iterator[RegistryImport]:
        """Run an instance of the target's registry, beside any others, to check each id."""
        # Imported late, because they need the extra.
        from ringlog.schemas import SchemaRegistry
        from ringlog.services.kafka_import.registry_import import RegistryImport
        from ringlog.services.schema_registry.app import serving

        source = SchemaRegistry(url, credentials="")  # the target's key is not for the source
        if not with_target:
            yield RegistryImport(source, None)
            return
        key = self.config.credentials or ""
        servers = ",".join(self.config.bootstrap)
        with serving(servers, SCHEMAS_TOPIC, Endpoint("127.0.0.1", 0), credentials=key) as bound:
            yield RegistryImport(source, SchemaRegistry(f"http://{bound}", credentials=key))
