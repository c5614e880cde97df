"""Records expire at the same time on a replica that has copied them as on the first leader."""

import pytest

from tests.unit.broker.core_bench import batch
from tests.unit.broker.replicated import Replicated

RETENTION_MS = 40_000
MARGIN_MS = 3_000


@pytest.fixture
def cluster():
    made = Replicated(retention_check_interval_ms=500)
    alter(made, {"retention.ms": str(RETENTION_MS)})
    return made


def alter(cluster, config):
    cluster.registries[cluster.shared.controller_id].alter_topic("t", b"", config)
    cluster.settle()


def write(cluster, *, at_ms=None):
    leader = cluster.bench(cluster.leader)
    sent_ms = leader.now_ms()
    reply = leader.send_produce(batch(b"x", at_ms=at_ms or sent_ms))
    cluster.until(lambda: reply.done)
    return sent_ms


def start_three(cluster):
    cluster.start(3)
    cluster.bench(3).wall_ms = cluster.bench(1).wall_ms


def copy_to_three_and_lead(cluster, how):
    if how == "new disk":
        cluster.wipe(3)
    start_three(cluster)
    cluster.advance(1000)
    directory = cluster.directory_id(3)
    cluster.until(lambda: cluster.partition_on(cluster.leader).group.has_caught_up(directory))
    if how == "crash after the copy":
        cluster.kill(3)
        start_three(cluster)
        cluster.advance(1000)
    cluster.until(lambda: not cluster.partition_on(cluster.leader).group.is_changing)
    cluster.partition_on(cluster.leader).group.transfer(directory)
    cluster.until(lambda: cluster.leaders() == [3])


def log_start_at(cluster, time_ms):
    wait_ms = time_ms - cluster.bench(1).now_ms()
    assert wait_ms > 0
    for _ in range(wait_ms // 500):
        cluster.advance(500)
    assert cluster.leader == 3
    return cluster.partition_on(3).log.log_start


@pytest.mark.parametrize("how", ["new disk", "outage", "crash after the copy"])
@pytest.mark.parametrize("at_ms", [None, 1_000], ids=["live", "backfill"])
def test_records_expire_neither_late_nor_early(cluster, how, at_ms):
    cluster.kill(3)
    written_ms = write(cluster, at_ms=at_ms)
    cluster.advance(15_000)
    copy_to_three_and_lead(cluster, how)
    assert log_start_at(cluster, written_ms + RETENTION_MS - MARGIN_MS) == 0
    assert log_start_at(cluster, written_ms + RETENTION_MS + MARGIN_MS) == 1


def test_each_segment_keeps_its_own_age(cluster):
    alter(cluster, {"segment.ms": "5000"})
    cluster.kill(3)
    first_ms = write(cluster)
    cluster.advance(10_000)
    second_ms = write(cluster)
    cluster.advance(10_000)
    copy_to_three_and_lead(cluster, "new disk")
    assert log_start_at(cluster, first_ms + RETENTION_MS - MARGIN_MS) == 0
    assert log_start_at(cluster, first_ms + RETENTION_MS + MARGIN_MS) == 1
    assert log_start_at(cluster, second_ms + RETENTION_MS + MARGIN_MS) == 2


def test_a_record_appended_after_the_copy_gets_its_full_time(cluster):
    cluster.kill(3)
    write(cluster)
    cluster.advance(15_000)
    copy_to_three_and_lead(cluster, "new disk")
    written_ms = write(cluster, at_ms=1_000)
    assert log_start_at(cluster, written_ms + RETENTION_MS - MARGIN_MS) == 0
    assert log_start_at(cluster, written_ms + RETENTION_MS + MARGIN_MS) == 2


def test_a_copy_of_restored_records_keeps_their_retention_pause(cluster):
    restored_ms = write(cluster) + 10 * RETENTION_MS
    cluster.advance(2000)
    for number in (1, 2, 3):
        cluster.kill(number)
    for number in (1, 2):
        cluster.start(number)
        cluster.bench(number).wall_ms = restored_ms
    cluster.until(cluster.leaders)
    copy_to_three_and_lead(cluster, "new disk")
    assert log_start_at(cluster, restored_ms + RETENTION_MS - MARGIN_MS) == 0
    assert log_start_at(cluster, restored_ms + RETENTION_MS + MARGIN_MS) == 1
