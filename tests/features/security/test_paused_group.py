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

    def failed_records(key):
        with broker.admin(key) as admin:
            return [one for one in admin.inspect_group("payroll").records if one.state == "waiting"]

    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("wages")
        login = {"bootstrap_servers": broker.address, "credentials": broker.admin_key}
        with BatchProducer(**login) as producer:
            for number in range(30):
                producer.send("wages", b"anna earns 4711", key=b"anna-%d" % number)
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
                seen, *_ = until(lambda: failed_records(reader))
                assert (seen.key[:4], "anna earns" in seen.error) == (b"anna", True)
                hidden = until(lambda: failed_records(watcher))
                assert {(one.key, one.is_key_read, one.error) for one in hidden} == {
                    (None, False, "")
                }
                assert failed_records(outsider) == []
            finally:
                worker.close()
                thread.join()
