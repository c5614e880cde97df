"""Pieces of SQL that the relay and the stores share."""

import re

from ringlog.client.errors import InvalidArgument

ROWS_TABLE = "ringlog_outbox"
IDENTITY_TABLE = "ringlog_outbox_identity"

_SCHEMA = re.compile(r"[^%:\x00]{1,64}")  # drivers take % and : for parameters
_WRITE = re.compile(
    r"\s*(?:/\*.*?\*/\s*|--[^\n]*\n\s*)?"
    r"(?:(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\b"
    r"|WITH\b.*?[()]\s*(?:INSERT|UPDATE|DELETE|MERGE)\b)",
    re.IGNORECASE | re.DOTALL,
)


def check_schema(schema: object) -> str | None:
    """Return `schema` if it is None or can name a schema."""
    if schema is None or (isinstance(schema, str) and _SCHEMA.fullmatch(schema)):
        return schema
    raise InvalidArgument(
        f"invalid schema name {schema!r:.300}", hint="use 1 to 64 characters, without '%' or ':'"
    )


def qualified(table: str, schema: str | None, dialect: str) -> str:
    """Return a table's name as a statement needs it."""
    if schema is None:
        return table
    quote = "`" if dialect == "mysql" else '"'
    return f"{quote}{schema.replace(quote, 2 * quote)}{quote}.{table}"


def delete_by_key(table: str, dialect: str) -> str:
    """Return the start of a DELETE that must touch only the rows whose primary keys it lists.

    MySQL prefers to scan a small table, and locks each row that it passes. It would wait for every
    open transaction that has inserted a row, and could deadlock with it.
    """
    if dialect == "mysql":
        return f"DELETE {table} FROM {table} FORCE INDEX (PRIMARY)"
    return f"DELETE FROM {table}"  # noqa: S608 the name is quoted


def is_write(statement: object) -> bool:
    """Return True if an application's statement changes rows."""
    return isinstance(statement, str) and _WRITE.match(statement) is not None
