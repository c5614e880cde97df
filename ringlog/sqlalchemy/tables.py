"""The tables, which are the same as those of `ringlog.django`.

Unless a schema is named, they are in the connection's default schema, not in the metadata's.
"""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from ringlog._outbox import processed_ids
from ringlog._outbox.sql import IDENTITY_TABLE, ROWS_TABLE, check_schema
from ringlog.client.errors import InvalidArgument

_ID = sa.BigInteger().with_variant(sa.Integer(), "sqlite")  # SQLite numbers only INTEGER keys
_BYTES = sa.LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb")
_TOPIC = sa.String(249).with_variant(
    mysql.VARCHAR(249, charset="ascii", collation="ascii_bin"), "mysql", "mariadb"
)


def outbox_table(metadata: sa.MetaData, schema: str | None = None) -> sa.Table:
    """Add the outbox's two tables to `metadata`, and return that of the rows."""
    _table(
        IDENTITY_TABLE,
        metadata,
        schema,
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("name", sa.String(100), nullable=False),
        sa.Column("uuid", sa.String(32), nullable=False),
    )
    return _table(
        ROWS_TABLE,
        metadata,
        schema,
        sa.Column("id", _ID, primary_key=True),
        sa.Column("uuid", sa.String(32), nullable=False),
        sa.Column("topic", _TOPIC, nullable=False),
        sa.Column("record_key", _BYTES),
        sa.Column("record_value", _BYTES),
        sa.Column("headers", _BYTES),
        sa.Column("created_ms", sa.BigInteger, nullable=False),
        sa.Index("ringlog_outbox_topic", "topic", "id"),
        sqlite_autoincrement=True,  # or the id in a report could later be another row's
    )


def processed_table(metadata: sa.MetaData, schema: str | None = None) -> sa.Table:
    """Add the table of processed ids to `metadata`, and return it."""
    return _table(
        processed_ids.TABLE,
        metadata,
        schema,
        sa.Column("id", sa.String(64), primary_key=True),
        sa.Column("expires_ms", sa.BigInteger, nullable=False),
        sa.Index("ringlog_processed_expiry", "expires_ms"),
    )


def _table(
    name: str,
    metadata: object,
    schema: str | None,
    *parts: sa.schema.SchemaItem,
    **options: Any,  # noqa: ANN401 a dialect's
) -> sa.Table:
    if not isinstance(metadata, sa.MetaData):
        raise InvalidArgument(
            f"metadata is {metadata!r:.100}, not a MetaData", hint="pass Base.metadata"
        )
    key = name if check_schema(schema) is None else f"{schema}.{name}"
    if key in metadata.tables:
        return metadata.tables[key]
    return sa.Table(name, metadata, *parts, schema=schema or sa.BLANK_SCHEMA, **options)
