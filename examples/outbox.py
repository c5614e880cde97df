"""Carry orders from a shop's database to a ledger's, each exactly once.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS. The program needs the extra
`sqlalchemy`, and creates `shop.db` and `ledger.db` in the current directory.
"""

import subprocess
import sys

from sqlalchemy import Column, Integer, MetaData, Table, create_engine, select
from sqlalchemy.orm import sessionmaker

from ringlog.client import Admin, Consumer, Record
from ringlog.idempotency import idempotent
from ringlog.sqlalchemy import Outbox, SQLAlchemyStore

with Admin() as admin:
    admin.create_topic("placed-orders", exist_ok=True)

# The shop commits each order together with its event.
shop = create_engine("sqlite:///shop.db")
shop_tables = MetaData()
orders = Table("orders", shop_tables, Column("total", Integer))
outbox = Outbox(shop_tables)
shop_tables.create_all(shop)

for total in (12, 5000, 30):
    with shop.connect() as connection:
        connection.execute(orders.insert().values(total=total))
        outbox.send(connection, "placed-orders", {"total": total})
        if total < 1000:  # the large order is declined, and rolled back
            connection.commit()

# A service would keep its relay running, without --until-end.
relay = ["outbox", "relay", "--database-url", "sqlite:///shop.db", "--until-end"]
subprocess.run([sys.executable, "-m", "ringlog", *relay], check=True)  # noqa: S603 a fixed command

# The ledger commits each booking together with the event's id.
ledger = create_engine("sqlite:///ledger.db")
ledger_tables = MetaData()
bookings = Table("bookings", ledger_tables, Column("total", Integer))
store = SQLAlchemyStore(sessionmaker(ledger), ledger_tables)
ledger_tables.create_all(ledger)


@idempotent(store, name="book")
def book(record: Record) -> None:
    """Insert a booking."""
    store.session.execute(bookings.insert().values(total=record.value["total"]))


with Consumer("placed-orders", group_id="ledger", value_deserializer="json") as consumer:
    consumer.run(book, until_end=True)
    for record in consumer.replay("placed-orders"):  # as if each were delivered again
        book(record)

with ledger.connect() as connection:
    print("bookings:", connection.scalars(select(bookings.c.total)).all())
