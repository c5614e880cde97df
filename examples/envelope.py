"""Send a payment twice, and book it once with an idempotent handler.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS. The program creates
`accounts.db` in the current directory.
"""

from dataclasses import dataclass

from ringlog.client import Admin, BatchProducer, Consumer, Record
from ringlog.envelope import Envelope
from ringlog.idempotency import SQLiteStore, idempotent


@dataclass
class Payment:
    """The payload of a `payment.received` message."""

    account: str
    cents: int


with Admin() as admin:
    admin.create_topic("deposits", exist_ok=True)

sent = Envelope(source="shop", type="payment.received", payload=Payment("anna", 1250))
with BatchProducer() as producer:
    for _ in range(2):  # as if the shop had crashed and sent it again
        producer.send("deposits", key="anna", **sent.to_message())

with SQLiteStore("accounts.db") as store, Consumer("deposits", group_id="ledger") as consumer:
    store.connection.execute("CREATE TABLE IF NOT EXISTS bookings (account TEXT, cents INTEGER)")

    @idempotent(store, name="ledger")
    def book(record: Record) -> None:
        """Insert a booking. It commits in the same transaction as the message's id."""
        payment = Envelope.from_record(record, Payment).payload
        row = payment.account, payment.cents
        store.connection.execute("INSERT INTO bookings VALUES (?, ?)", row)

    consumer.run(book, until_end=True)
    print("bookings:", store.connection.execute("SELECT * FROM bookings").fetchall())
