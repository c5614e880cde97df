"""A replay as Arrow batches. `client.tables` converts the values."""

import importlib.util
from typing import TYPE_CHECKING

from ringlog._extras import install_command
from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.errors import InvalidArgument

if TYPE_CHECKING:
    from ringlog.client.consumer.replays.tables.batches import Table


def table_for(topic: str, fields: object, config: ConsumerConfig) -> Table:
    """Return the table of a `replay_arrow` call. pyarrow is first imported here."""
    if importlib.util.find_spec("pyarrow") is None:
        raise InvalidArgument(
            "replay_arrow() needs pyarrow", hint=f"run {install_command('arrow')}"
        )
    from ringlog.client.consumer.replays.tables.batches import FieldTable, Table
    from ringlog.client.tables.rows import RowParser

    if fields is False:
        return Table()
    parser = RowParser(
        config.value_deserializer if callable(config.value_deserializer) else None,
        skips=config.deserialization_errors != "fail",
        hint='set deserialization_errors="skip" to leave such records out, or omit `fields`',
    )
    return FieldTable(topic, parser, None if fields is True else fields)
