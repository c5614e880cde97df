"""Dead letters need no configuration, and one command redrives them intact."""

from tests.fixtures.clients import consumer_of, make_topic, producer_of, read
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until


def test_rejected_record_is_redriven_with_its_key_value_and_headers(address: str) -> None:
    topic = make_topic(address, "redrive")
    with producer_of(address) as producer:
        for value in (b"good", b"bad", b"worse"):
            producer.send(topic, value, key=b"k", headers={"trace": "1"})
    with consumer_of(address, topic, group_id="g") as consumer:
        good, *others = read(consumer, 3)
        consumer.ack(good)
        for record in others:
            consumer.reject(record, reason=f"{record.value!r} is in stock no more")
        until(lambda: consumer.committed(topic, 0) == 3, "both are dead-lettered")
        options = ["dlq", "redrive", topic, "g", "-b", address]
        tried = ringlog(*options, "--match", "bad", "--dry-run")
        assert b"would redrive 1 record" in tried.stderr, tried
        done = ringlog(*options, "--match", "bad", "--rate", "100")
        assert b"redrove 1 record" in done.stderr, done
        (again,) = read(consumer, 1)
        assert (again.key, again.value) == (b"k", b"bad")
        assert again.headers[0] == ("trace", b"1")
        consumer.ack(again)
