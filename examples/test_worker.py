"""A complete test of a worker against a real broker. Run it with pytest."""

from ringlog.client import Consumer


def test_worker_totals_the_orders_and_dead_letters_the_bad_one(ringlog_broker):
    ringlog_broker.produce("orders", "12", "oops", "30")
    amounts = []
    with Consumer("orders", group_id="billing", max_attempts=1) as consumer:
        consumer.run(lambda record: amounts.append(int(record.value)), until_end=True)
    assert sum(amounts) == 42
    assert [dead.value for dead in ringlog_broker.records("orders.billing.dlq")] == [b"oops"]
