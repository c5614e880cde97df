"""Out-of-range offsets, partitions, sizes and names fail at once, and the error gives the limit."""

from collections.abc import Iterator

import pytest

from ringlog.client import BatchProducer
from ringlog.client.errors import RecordTooLarge
from tests.fixtures.processes import CliBroker, ringlog


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliBroker]:
    folder = tmp_path_factory.mktemp("places")
    made = CliBroker(folder, RINGLOG_MAX_MESSAGE_BYTES="200000")
    with made:
        made.output_of("topic", "create", "t")
        made.output_of("produce", "t", stdin=b"a\nb\n")
        yield made


@pytest.mark.parametrize("more", [(), ("--until-end",)])
def test_offset_past_the_end_exits_3_with_valid_range(
    broker: CliBroker, more: tuple[str, ...]
) -> None:
    found = broker.run("consume", "t", "--partition", "0", "--offset", "999", *more)
    assert (found.returncode, found.stdout) == (3, b"")
    assert b"999" in found.stderr
    assert b"outside [0, 2]" in found.stderr


def test_unknown_partition_exits_3_with_partition_count(broker: CliBroker) -> None:
    found = broker.run("consume", "t", "--partition", "7")
    assert (found.returncode, found.stdout) == (3, b"")
    assert b"t-7 does not exist: the topic has 1" in found.stderr


def test_oversized_first_record_is_rejected_before_sending(broker: CliBroker) -> None:
    with BatchProducer(broker.address) as producer:
        with pytest.raises(RecordTooLarge, match="accept at most"):
            producer.send("t", b"x" * 300_000)
        assert producer.send("t", b"c").result(30).offset == 2


def test_undecodable_topic_name_is_a_usage_error(broker: CliBroker) -> None:
    found = ringlog("topic", "create", "\udcff\udcfe", "-b", broker.address)
    assert found.returncode == 2
    assert b"1 to 249 characters" in found.stderr
