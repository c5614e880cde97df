"""A stored companion topic is delivered once, whichever step each of its records had reached.

The archive was written by `python -m tests.compat.test_scheduled_format FOLDER`. Never replace it.
"""

import sys
import tarfile
from pathlib import Path
from unittest.mock import patch

from ringlog.broker.scheduled.index import Index
from ringlog.broker.scheduled.outbox import Outbox
from ringlog.client import Admin, BatchProducer, Consumer
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

ARCHIVE = Path(__file__).with_name("data_scheduled.tar.xz")
COMPANION = "mail.ringlog-scheduled"
PAST_MS, FUTURE_MS = 1_600_000_000_000, 200_000_000_000_000


def replay(broker, topic):
    with Consumer(bootstrap_servers=broker.address) as reader:
        return sorted(reader.replay(topic), key=lambda one: (one.partition, one.offset))


def outbox(broker):
    latest = {one.key: one.value for one in replay(broker, COMPANION)}
    return [key for key, value in latest.items() if value and key.startswith(b"\0")]


def write(folder):
    """Leave a record at each step of delivery, and a replaced and a cancelled one."""
    with (
        InProcessBroker(folder) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address) as producer,
    ):

        def schedule(name, partition, due_ms=PAST_MS, key=b"k"):
            options = {"partition": partition, "deliver_at": due_ms, "id": name}
            producer.schedule("mail", f"{name} value", key, {"h": "1"}, **options).result()

        admin.create_topic("mail", 2, config={"retention.ms": -1})
        schedule("finished", 0)
        until(lambda: replay(broker, "mail") and not outbox(broker))
        schedule("due", 1, FUTURE_MS)
        schedule("later", 1, FUTURE_MS)
        entries = Outbox.entries
        patch.object(Outbox, "entries", lambda own, new: entries(own, new) if new else {}).start()
        schedule("delivered", 0)
        until(lambda: len(replay(broker, "mail")) == 2)
        patch.object(
            Outbox, "entries", lambda _, new: {b"\0outbox 1": new[1]} if new else {}
        ).start()
        patch.object(Outbox, "send", lambda *_: None).start()
        schedule("taken", 1)
        until(lambda: len(outbox(broker)) == 2)
        patch.object(Index, "due", lambda *_: []).start()
        schedule("due", 1, key=None)
        schedule("cancelled", 1)
        producer.cancel_scheduled("mail", "cancelled").result()
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def test_each_stored_record_is_delivered_once_or_stays_pending(tmp_path):
    unpack(ARCHIVE, tmp_path)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        until(lambda: len(replay(broker, "mail")) >= 4 and not outbox(broker))
        records, (pending,) = replay(broker, "mail"), admin.list_scheduled("mail")
    expected = [(0, b"k", b"finished"), (0, b"k", b"delivered"), (1, b"k", b"taken")]
    headers = (("h", b"1"), ("ringlog.deliver_at", b"%d" % PAST_MS))
    assert [(one.partition, one.key, one.value, one.headers) for one in records] == [
        (partition, key, name + b" value", (*headers, ("ringlog.schedule_id", name)))
        for partition, key, name in [*expected, (1, None, b"due")]
    ]
    assert (pending.id, pending.deliver_at_ms) == ("later", FUTURE_MS)
    assert (pending.key, pending.value) == (b"k", b"later value")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
