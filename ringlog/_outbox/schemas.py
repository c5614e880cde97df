"""Finds rows that `send` has put into another schema, where no relay reads them.

`send` follows the application's `search_path` and `schema_translate_map`, and a relay reads one
schema. A schema that has an identity of its own has had its own relay, so it is not reported.
"""

# ruff: noqa: S608 the statements contain only constants, integers and quoted names

from typing import NamedTuple

from ringlog._outbox.database import Database
from ringlog._outbox.sql import IDENTITY_TABLE, ROWS_TABLE, qualified
from ringlog.client.errors import RinglogError
from ringlog.storage.shell import quote

_SCHEMAS_PER_STATEMENT = 100
_NAMES = f"('{ROWS_TABLE}', '{IDENTITY_TABLE}')"
_CATALOGS = {
    # Each row has a schema, a table, whether the default schema has it, and whether we may read it.
    "postgresql": (
        "SELECT nspname, relname, pg_table_is_visible(c.oid), "
        "has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') "
        "FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace "
        f"WHERE relname IN {_NAMES} AND relpersistence <> 't'"
    ),
    "mysql": (
        "SELECT table_schema, table_name, table_schema = DATABASE(), 1 "
        f"FROM information_schema.tables WHERE table_name IN {_NAMES}"
    ),
}


class CatalogEntry(NamedTuple):
    """One of the outbox's tables, in any schema."""

    schema: str
    table: str
    is_default: bool
    is_readable: bool


class OtherSchemas(NamedTuple):
    """What the other schemas of a database have."""

    unread: tuple[str, ...] = ()
    """The schemas that have rows, and have never had a relay."""
    forbidden: tuple[str, ...] = ()
    """The schemas whose outbox this role may not read."""
    is_failure: bool = False
    """True if `unread` has schemas, and the relay was meant for the whole database.

    It was not if an option, a `search_path` or a MySQL URL has chosen its schema.
    """

    def error(self) -> RinglogError:
        """Return the report of the unread schemas."""
        hint = f"run a relay for each schema, such as with --schema {quote(self.unread[0])}"
        if self.is_failure:
            hint += "; if this relay is only for the public schema, pass --schema public"
        return RinglogError(
            f"no relay reads the rows of {ROWS_TABLE} in {named(self.unread)}", hint=hint
        )


def named(schemas: tuple[str, ...]) -> str:
    """Return the first few schemas for a message."""
    more = f" and {len(schemas) - 5} more" if schemas[5:] else ""
    return f"schema{'s' * (len(schemas) > 1)} {', '.join(map(repr, schemas[:5]))}{more}"


def catalog(database: Database) -> list[CatalogEntry]:
    """Return the outbox's tables in all schemas. SQLite has no schemas."""
    if (statement := _CATALOGS.get(database.dialect)) is None:
        return []
    return sorted(map(CatalogEntry._make, database.execute(statement).rows))


def other_schemas(database: Database, own_uuid: str | None) -> OtherSchemas:
    """Look at the outbox of each other schema. `own_uuid` is that of this schema's identity."""
    entries = catalog(database)
    outboxes = [one for one in entries if one.table == ROWS_TABLE]
    own = database.schema or next((one.schema for one in outboxes if one.is_default), None)
    forbidden = {one.schema for one in entries if not one.is_readable and one.schema != own}
    others = [one.schema for one in outboxes if one.schema != own and one.schema not in forbidden]
    with_rows = _first_values(database, others, ROWS_TABLE, "id")
    with_identity = [
        one.schema for one in entries if one.table == IDENTITY_TABLE and one.schema in with_rows
    ]
    uuids = _first_values(database, with_identity, IDENTITY_TABLE, "uuid")
    # A schema that was cloned from this schema has a copy of its identity, but no relay.
    unread = tuple(one for one in with_rows if uuids.get(one) in {None, own_uuid})
    is_failure = bool(unread) and own == "public" and not _has_chosen_schema(database)
    return OtherSchemas(unread, tuple(sorted(forbidden)), is_failure)


def _has_chosen_schema(database: Database) -> bool:
    """Return True unless the schema is PostgreSQL's default for any connection of this role."""
    if database.schema is not None or database.dialect != "postgresql":
        return True
    source = "SELECT source FROM pg_settings WHERE name = 'search_path'"
    return database.execute(source).rows[0][0] in {"client", "session"}


def _first_values(
    database: Database, schemas: list[str], table: str, column: str
) -> dict[str, object]:
    """Return a column of one row for each schema in which the table has a row."""
    found = {}
    for start in range(0, len(schemas), _SCHEMAS_PER_STATEMENT):
        selects = [
            f"(SELECT {index}, {column} FROM {qualified(table, schema, database.dialect)} LIMIT 1)"
            for index, schema in enumerate(schemas[start : start + _SCHEMAS_PER_STATEMENT], start)
        ]
        for index, value in sorted(map(tuple, database.execute(" UNION ALL ".join(selects)).rows)):
            found[schemas[index]] = value
    return found
