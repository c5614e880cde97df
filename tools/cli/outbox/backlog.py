"""Show and discard the rows that wait in an outbox. This needs no broker."""

import base64
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager

from ringlog._outbox import schemas
from ringlog._outbox.database import Database, DatabaseFailed
from ringlog._outbox.table import Table
from ringlog.client.errors import ClientError, RinglogError
from ringlog.client.network.engine import wall_ms
from ringlog.tools.cli.output import escape_text, print_json, print_table, say, timestamp_text

_MAX_ID = 2**63 - 1
_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60))


def show_status(database: Database, *, as_json: bool) -> None:
    """Print each topic's waiting rows, and name the schemas whose rows no relay reads."""
    table = Table(database)
    with _reporting_failure("check the database's address and the role's rights"):
        identity = table.stored_identity()
        backlogs = table.backlogs()
        others = schemas.other_schemas(database, None if identity is None else identity.uuid)
    now_ms = wall_ms()
    if as_json:
        topics = [
            {
                "topic": one.topic,
                "rows": one.rows,
                "oldest_id": one.oldest_id,
                "oldest_age_ms": max(0, now_ms - one.oldest_ms),
            }
            for one in backlogs
        ]
        name = None if identity is None else identity.name
        print_json({"name": name, "topics": topics, "unread_schemas": others.unread})
    elif backlogs:
        rows = [
            (one.topic, one.rows, one.oldest_id, _age_text(now_ms - one.oldest_ms))
            for one in backlogs
        ]
        print_table(("topic", "waiting rows", "oldest row", "age"), rows)
    else:
        sys.stdout.write("no row waits in this outbox\n")
    if identity is None:
        _say("no relay has run for this outbox yet")
    if others.unread:
        _say(str(others.error()))
    if others.forbidden:
        _say(f"this role may not read the outbox in {schemas.named(others.forbidden)}")


def discard_row(database: Database, row_id: int, *, as_json: bool) -> None:
    """Print a row in full, and then delete it."""
    table = Table(database)
    with _reporting_failure("check the database's address and the role's rights"):
        table.stored_identity()
        found = table.find(row_id) if 0 <= row_id <= _MAX_ID else None
    if found is None:
        raise RinglogError(
            f"the outbox has no row {row_id}",
            hint="it may have been sent; the outbox's status shows each topic's oldest row",
        )
    row, created_ms = found
    fields = {
        "id": row.id,
        "uuid": row.uuid,
        "topic": row.topic,
        "created": timestamp_text(created_ms),
        **_field("key", row.key),
        **_field("value", row.value),
        **_field("headers", row.headers),
    }
    if as_json:
        print_json(fields)
    else:
        for name, value in fields.items():
            if value is not None:
                sys.stdout.write(f"{name}: {escape_text(str(value))}\n")
    sys.stdout.flush()  # if the row cannot be written out, it is not deleted
    with _reporting_failure(f"row {row_id} may still exist; run the command again"):
        is_deleted = table.discard(row)
    if not is_deleted:
        raise RinglogError(
            f"row {row_id} was not discarded, because the database deleted no row",
            hint="a relay has probably just sent it; check the outbox's status",
        )
    say(f"discarded row {row_id}")


def _field(name: str, data: bytes | memoryview | None) -> dict[str, str | None]:
    """Return a binary column as text, or in base64 if it is not UTF-8."""
    try:
        return {name: None if data is None else bytes(data).decode()}
    except UnicodeDecodeError as error:
        return {f"{name}_base64": base64.b64encode(error.object).decode()}


def _age_text(age_ms: int) -> str:
    seconds = max(0, age_ms) // 1000
    for unit, length in _UNITS:
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"


def _say(text: str) -> None:
    for line in textwrap.wrap(text, 80, break_long_words=False, break_on_hyphens=False):
        say(line)


@contextmanager
def _reporting_failure(hint: str) -> Iterator[None]:
    try:
        yield
    except DatabaseFailed as error:
        raise ClientError(f"the database failed: {error}", hint=hint) from error
