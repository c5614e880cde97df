"""Write and check what release 0.9.0 can store beyond `sample_data`. Do not change the sample.

Its backups of many acked ranges have an archive of their own. To write this one, copy this folder
into a checkout of the release, and run there:

    python -m tests.compat.level_9_data data_0_9_0.tar.xz
"""

import io
import sys
import tarfile
import tempfile
from contextlib import closing, redirect_stderr
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.idempotency import idempotent
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.features.backup.workloads import values
from tests.features.outbox.shop import Shop
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""


def import_payments(folder, address):
    options = ["--job", "hourly", "--files-are", "deliveries", "--format=csv", "--csv-as-json"]
    return main(["produce", "payments", str(folder / "inbox"), *options, "-b", address])


def write_job(folder, address):
    """Leave the position of a delivery that was still being uploaded."""
    (folder / "inbox").mkdir()
    with (folder / "inbox/payments.csv").open("w") as upload:
        upload.write("id,amount\n1,1250\n")
        upload.flush()
        assert import_payments(folder, address) == 0


def write_group(admin, address):
    """Leave a group that has read two topics, and has forgotten one."""
    with BatchProducer(address, raise_on_failure=True) as producer:
        producer.send("kept", b"1")
        producer.send("forgotten", b"1")
    with Consumer(["kept", "forgotten"], group_id="g", bootstrap_servers=address) as consumer:
        consumer.run(lambda _: None, until_end=True)
    admin.delete_group("g", topic="forgotten")


def handle_orders(shop, address):
    """Replay the orders through an idempotent handler, and return those that it has not skipped."""
    handled = []
    handle = idempotent(shop.store, name="book")(lambda record: handled.append(record.value))
    with Consumer(bootstrap_servers=address) as reader:
        for record in reader.replay("orders"):
            handle(record)
    return handled


def open_shop(folder):
    return closing(Shop(f"sqlite:///{folder}/shop.db"))


def write_outbox(folder, address):
    """Leave a relay's position, a processed id that never expires, and a row that waits."""
    with open_shop(folder) as shop:
        shop.send("orders", 1)
        shop.drain(address)
        assert handle_orders(shop, address) == [b"1"]
        shop.sql("UPDATE ringlog_processed SET expires_ms = 9000000000000")
        shop.send("orders", 2)


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    with InProcessBroker(folder / "new") as broker, Admin(broker.address) as admin:
        for topic in ("payments", "kept", "forgotten", "orders"):
            admin.create_topic(topic, partitions=1, config=KEPT)
        write_job(folder / "new", broker.address)
        write_group(admin, broker.address)
        write_outbox(folder / "new", broker.address)


def check(folder, **settings):
    """Assert that the job, the relay and the store continue, and that the group has one topic."""
    with (
        InProcessBroker(folder / "new", **settings) as broker,
        Admin(broker.address) as admin,
        open_shop(folder / "new") as shop,
    ):
        # Unpacking has made a new file of the delivery, so the job must not find it.
        (folder / "new/inbox/payments.csv").unlink()
        (folder / "new/inbox/payments-2.csv").write_text("id,amount\n2,990\n")
        with redirect_stderr(io.StringIO()) as printed:
            assert import_payments(folder / "new", broker.address) == 0
        assert "has already stored 1 record" in printed.getvalue()
        rows = [b'{"id":"1","amount":"1250"}', b'{"id":"2","amount":"990"}']
        assert values(broker.address, "payments") == rows

        assert [one.topic for one in admin.describe_group("g").partitions] == ["kept"]

        shop.drain(broker.address)
        assert values(broker.address, "orders") == [b"1", b"2"]
        assert handle_orders(shop, broker.address) == [b"2"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
