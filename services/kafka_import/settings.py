"""Decides which of a Kafka topic's settings its copy gets."""

from collections.abc import Mapping
from typing import NamedTuple

from ringlog.broker.config.topic import (
    FIXED_AT_CREATION,
    IMPLEMENTED,
    SETTINGS,
    check_min_insync,
    normalize,
    parse_settings,
)
from ringlog.client.errors import InvalidConfig
from ringlog.registry.history import ENABLE

SET_ON_TOPIC = 1
MAX_BATCH = "max.message.bytes"


class SourceSetting(NamedTuple):
    """A setting's effective value, and Kafka's number for where it comes from."""

    value: str
    source: int


def carry_over(
    settings: Mapping[str, SourceSetting], replication_factor: int, max_batch_bytes: int
) -> tuple[dict[str, str | None], list[str]]:
    """Return the copy's settings, with None for a default, and a line for each that is lost.

    What a topic inherits from Kafka's brokers becomes a setting of the copy if it changes what
    ringlog does, because ringlog has no such defaults.
    """
    is_tiered = ENABLE in settings and settings[ENABLE].value == "true"
    kept, lost = dict[str, str](), []
    for name, (value, source) in sorted(settings.items()):
        known = SETTINGS.get(name)
        if source != SET_ON_TOPIC and (known is None or value == known.default):
            continue
        try:
            stored = normalize({name: value})
            if name == MAX_BATCH and int(stored[name]) > max_batch_bytes:
                lost.append(f"{name}={value} becomes {max_batch_bytes}, the target's limit")
                stored[name] = str(max_batch_bytes)
            parse_settings(kept | stored, replication_factor=replication_factor)
            check_min_insync(stored, replication_factor)
        except InvalidConfig as error:
            lost.append(f"{name} is left out: {error.cause}")
        else:
            is_local_limit = is_tiered and name.startswith("local.retention.")
            if source == SET_ON_TOPIC or is_local_limit or _matters(name, value):
                kept |= stored
    # Resetting tiered storage would delete the history of a copy that the target has tiered.
    resettable = {name for name, one in SETTINGS.items() if one.kind != "tiering"}
    defaults = dict.fromkeys(settings.keys() & resettable - FIXED_AT_CREATION)
    return {**defaults, **kept}, lost


def _matters(name: str, inherited: str) -> bool:
    if name == MAX_BATCH:
        return int(inherited) > int(SETTINGS[name].default)
    return name in IMPLEMENTED and name != "segment.bytes"  # large segments slow down recovery
