"""The JSON representation of a record, shared by all commands.

A key or value that is not valid UTF-8 is base64-encoded, and its field name ends in `_base64`.
"""

import base64
from collections.abc import Sequence


def json_record(
    timestamp_ms: int,
    key: bytes | None,
    value: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
) -> dict[str, object]:
    """Return the JSON fields for a record's content, without its topic, partition or offset."""
    return {
        "timestamp": timestamp_ms,
        **_field("key", key),
        **_field("value", value),
        "headers": [{"name": name, **_field("value", content)} for name, content in headers],
    }


def _field(name: str, data: bytes | None) -> dict[str, str | None]:
    if data is None:
        return {name: None}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}
