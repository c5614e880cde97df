"""Avro values with a schema registry, in Confluent's wire format. See docs/guides/schemas.md."""

import importlib.util

from ringlog._extras import install_command

if importlib.util.find_spec("fastavro") is None:
    raise ModuleNotFoundError(
        f"Schemas need the module 'fastavro'. Install it with: {install_command('schemas')}",
        name="fastavro",
    )

from ringlog.schemas.derivation import avro_schema
from ringlog.schemas.registry import SchemaRefused, SchemaRegistry, SchemaRegistryUnavailable
from ringlog.schemas.serializers import AvroDeserializer, AvroSerializer

__all__ = [
    "AvroDeserializer",
    "AvroSerializer",
    "SchemaRefused",
    "SchemaRegistry",
    "SchemaRegistryUnavailable",
    "avro_schema",
]
