"""How a worker turns a record's bytes into the value that its function takes."""

import json
import logging
from contextlib import suppress
from typing import Any

from ringlog.client.errors import InvalidArgument
from ringlog.client.values.annotations import bare
from ringlog.client.values.typed_values import is_binary, is_text, typed_deserializer
from ringlog.envelope import Envelope
from ringlog.tools.cli.worker.function import Function

log = logging.getLogger("ringlog.worker")


def value_settings(function: Function, value_format: str | None, url: str | None) -> dict[str, Any]:
    """Return the consumer's settings for values. `url` is that of a schema registry."""
    settings = _plain_settings(function, value_format)
    kind = settings["value_type"]
    if url is None or (value_format is None and (kind is None or is_binary(kind))):
        return settings
    from ringlog.schemas import AvroDeserializer, wire  # needs the extra `schemas`

    from_plain = typed_deserializer(kind or Any, settings.get("value_deserializer"))
    from_avro = AvroDeserializer(url, kind)

    def deserialize(data: bytes | None) -> object:
        return from_plain(data) if wire.schema_id(data) is None else from_avro(data)

    return {"value_deserializer": deserialize}


def _plain_settings(function: Function, value_format: str | None) -> dict[str, Any]:
    """Return the consumer's `value_type` and `value_deserializer` for `--value-format`."""
    kind = function.value_type
    takes_text = is_text(kind)
    if value_format is None:
        return {"value_type": kind, "value_deserializer": _TextReader() if takes_text else None}
    if function.parameter_class is Envelope:
        raise InvalidArgument("an Envelope names its own format", hint="omit --value-format")
    if value_format == "json":
        return {"value_type": kind, "value_deserializer": "json"}
    if not takes_text and bare(kind) not in (None, Any):
        raise InvalidArgument(
            f"--value-format text cannot give the function a {kind!r}",
            hint="annotate its parameter as str, or use --value-format json",
        )
    return {"value_type": kind if takes_text else str | None}


class _TextReader:
    """Decodes text, and warns once if it looks like a JSON string."""

    def __init__(self) -> None:
        self._has_warned = False

    def __call__(self, data: bytes | None) -> str | None:
        if data is None:
            return None
        text = data.decode()
        if not self._has_warned and text.startswith('"'):
            with suppress(ValueError):
                json.loads(text)
                self._has_warned = True
                log.warning(
                    "a value is a JSON string, and the function receives it with its quotes; pass "
                    "--value-format json to remove them, or --value-format text to keep them"
                )
        return text
