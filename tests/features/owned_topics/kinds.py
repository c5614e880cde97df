"""The topic `t`, and one topic of each owned kind."""

from ringlog.client import Admin, BatchProducer

DEAD_LETTERS = "t.g.dlq"
SCHEDULED = "t.ringlog-scheduled"
CHUNKS = {"t..chunks", "t..dead-chunks"}
SCHEMAS = "_ringlog_schemas"
OF_T = {DEAD_LETTERS, SCHEDULED, *CHUNKS}
ALL = {*OF_T, SCHEMAS}

NEVER_DUE = {"ringlog.deliver_at": b"99999999999999"}
"""With a key and these headers, every kind accepts a record."""


def create_all(address, factor=None, **options):
    """Create those that are missing, and add a record to each."""
    with Admin(address, **options) as admin, BatchProducer(address, **options) as producer:
        for name in ("t", SCHEMAS):
            admin.create_topic(name, 1, factor, exist_ok=True)
        for name in CHUNKS:
            admin.create_topic(name, exist_ok=True)
        admin.create_dead_letter_topic("t", "g")
        producer.cancel_scheduled("t", "id").result()
        for name in ("t", *ALL):
            producer.send(name, b"v", b"id", NEVER_DUE, partition=0).result()
