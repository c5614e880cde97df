"""A paused group shows its handler's exception only to those who may read the record."""

import threading

from ringlog.client import BatchProducer, Consumer
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


def test_others_see_only_the_class_of_the_exception(tmp_path):
    def store(record):
        raise ConnectionRefusedError(111, f"cannot store {record.value.decode()}")

    def why(key):
        with broker.admin(key) as admin:
            return admin.describe_group("payroll").why

    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("wages")
        login = {"bootstrap_servers": broker.address, "credentials": broker.admin_key}
        with BatchProducer(**login) as producer:
            for _ in range(30):
                producer.send("wages", b"anna earns 4711")
        reader = broker.add_user("reader", "read", topic="wages", group="payroll")
        watcher = broker.add_user("watcher", "describe", topic="wages", group="payroll")
        outsider = broker.add_user("outsider", "read", group="payroll")
        with Consumer("wages", group_id="payroll", pause_on_outage=True, **login) as worker:
            thread = threading.Thread(target=worker.run, args=(store,))
            thread.start()
            try:
                until(lambda: admin.list_groups() and "anna earns" in why(reader))
                for key in (watcher, outsider):
                    text = until(lambda key=key: "slowed down" in (found := why(key)) and found)
                    assert text.endswith(": ConnectionRefusedError")
            finally:
                worker.close()
                thread.join()
