"""A whole pipeline: import a folder, load a database, redrive a bad row, and keep a Delta table.

Install the extra `delta`. Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
The program keeps its files in ./pipeline. A second run finds nothing new, and stores nothing twice.
The first run logs a warning for the outage, and a traceback for each attempt at the bad row.
"""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from deltalake import DeltaTable

from ringlog.client import Admin, Consumer, Record

INBOX = Path("pipeline/inbox")
DATABASE = "pipeline/sales.db"
TABLE = "pipeline/table"
SCHEMA = """
CREATE TABLE IF NOT EXISTS shops (name TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS sales (id INTEGER PRIMARY KEY, shop TEXT REFERENCES shops, cents INT);
INSERT OR IGNORE INTO shops VALUES ('north');
"""
UPSERT = "INSERT OR REPLACE INTO sales VALUES (:id, :shop, :cents)"

# SQLite has no server to stop, so the first two connections fail as in an outage.
outage = [ConnectionRefusedError("the database is restarting") for _ in range(2)]


def ringlog(*arguments: str) -> None:
    """Run a command, as a nightly script would."""
    subprocess.run([sys.executable, "-m", "ringlog", *arguments], check=True)  # noqa: S603 fixed text


def execute(script: str) -> None:
    """Run SQL statements."""
    with closing(sqlite3.connect(DATABASE)) as database:
        database.executescript(script)


def store(records: list[Record]) -> None:
    """Store all records or none. An outage makes the batch wait, and a bad row splits the batch."""
    if outage:
        raise outage.pop()
    with closing(sqlite3.connect(DATABASE)) as database, database:
        database.execute("PRAGMA foreign_keys = ON")
        database.executemany(UPSERT, [record.value for record in records])


def load() -> int:
    """Load what the group has not finished, and return the number of rows in the database."""
    with Consumer(
        "sales", group_id="loader", value_deserializer="json", deserialization_errors="dead-letter"
    ) as consumer:
        consumer.run_batches(store, until_end=True)
    with closing(sqlite3.connect(DATABASE)) as database:
        return database.execute("SELECT count(*) FROM sales").fetchone()[0]


# The input is two files. Sale 42 is from a shop that the database does not know.
INBOX.mkdir(parents=True, exist_ok=True)
for day, ids in {"monday": range(100), "tuesday": range(100, 200)}.items():
    rows = ({"id": n, "shop": "south" if n == 42 else "north", "cents": 500 + n} for n in ids)
    path = INBOX / f"{day}.jsonl"
    if not path.exists():  # writing it again would be a new delivery
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
execute(SCHEMA)

with Admin() as admin:
    # 1. The job remembers which rows it has stored.
    admin.create_topic("sales", partitions=2, exist_ok=True)
    ringlog(
        "produce", "sales", str(INBOX), "--job=nightly", "--files-are=deliveries", "--key-field=id"
    )

    # 2. The good rows wait for the database, and only the bad one becomes a dead letter.
    print("rows in the database:", load())

    # 3. Fix the cause and redrive. The copy is for this group alone, so the export skips it.
    execute("INSERT OR IGNORE INTO shops VALUES ('south')")
    admin.redrive("sales", "loader")
    print("rows after the redrive:", load())

# 4. Each export appends the records that the table does not have yet.
ringlog("export", "sales", TABLE, "--format", "delta")
print("rows in the Delta table:", DeltaTable(TABLE).count())
