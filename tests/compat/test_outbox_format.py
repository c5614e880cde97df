"""An outbox as release 0.9.0 stores it: its tables, and its position in the cluster."""

import sqlite3
from contextlib import closing

from ringlog.idempotency import idempotent
from ringlog.testing import LocalBroker
from tests.features.outbox.shop import Shop

DATABASE = """
CREATE TABLE ringlog_outbox (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, uuid VARCHAR(32) NOT NULL,
    topic VARCHAR(249) NOT NULL, record_key BLOB, record_value BLOB, headers BLOB,
    created_ms BIGINT NOT NULL
);
CREATE TABLE ringlog_outbox_identity (
    id INTEGER PRIMARY KEY, name VARCHAR(100) NOT NULL, uuid VARCHAR(32) NOT NULL
);
CREATE TABLE ringlog_processed (id VARCHAR(64) PRIMARY KEY, expires_ms BIGINT NOT NULL);
INSERT INTO ringlog_outbox_identity VALUES (1, 'shop', '5c63b5bb17c14d0e9d0f3c1a2b4e6f70');
INSERT INTO ringlog_outbox VALUES
    (7, '0a1b2c3d4e5f40718293a4b5c6d7e8f9', 'orders', NULL, x'31', NULL, 1798950000000),
    (8, 'ffeeddccbbaa49888776655443322110', 'orders', x'6b', x'32',
     CAST('[["trace","/w=="],["empty",null]]' AS BLOB), 1798950000001);
INSERT INTO ringlog_processed VALUES
    ('8fd87c318d7937a68ffa35feebec456e8b8a94100806e038ce075ea7500b9561', 9000000000000);
"""
POSITION = (
    '{"version":1,"outbox":"5c63b5bb17c14d0e9d0f3c1a2b4e6f70",'
    '"ids":[7],"uuids":["0a1b2c3d4e5f40718293a4b5c6d7e8f9"]}'
)


def test_stored_rows_position_and_ids_keep_their_meaning(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.executescript(DATABASE)
    with LocalBroker() as broker, closing(Shop(f"sqlite:///{tmp_path}/shop.db")) as shop:
        broker.create_topic("orders")
        broker.produce("ringlog-outbox.shop", POSITION, key="position")
        shop.drain(broker.address)
        (record,) = broker.records("orders")
        handled = []
        assert idempotent(shop.store, name="book")(handled.append)(record)
    assert (record.key, record.value, handled) == (b"k", b"2", [])
    assert dict(record.headers) == {
        "trace": b"\xff",
        "empty": None,
        "ringlog.outbox_id": b"ffeeddccbbaa49888776655443322110",
        "ringlog.outbox_sent": b"orders:%d" % record.timestamp,
    }
