"""Leadership transfers and client redirects during a broker's shutdown."""

from functools import partial

import pytest

from ringlog.broker.replicas.leadership import SHUTDOWN_LINGER_MS, SHUTDOWN_POLL_MS
from ringlog.client.errors import BrokerStopping, NotLeader, error_from
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench, FakeReply, batch
from tests.unit.broker.replicated import Replicated


def refusal_of(reply: FakeReply) -> Exception:
    (row,) = reply.result(m.ProduceResponse).results
    assert row.error is not None, row
    return error_from(row.error)


def test_clients_are_redirected_before_the_broker_exits() -> None:
    cluster = Replicated()
    cluster.produce(b"before")
    stopped: list[bool] = []
    bench = cluster.bench(1)
    bench.core.stop(lambda: stopped.append(True))
    cluster.settle()
    cluster.advance(100)
    assert cluster.leader != 1
    reported = refusal_of(bench.send_produce(batch(b"on")))
    assert isinstance(reported, NotLeader)
    assert reported.broker_id == cluster.leader
    assert not stopped, "the broker must stay up to redirect clients"
    assert cluster.produce(b"on") == [1]
    cluster.advance(SHUTDOWN_LINGER_MS)
    assert stopped


def test_leadership_that_returns_during_shutdown_is_transferred_again() -> None:
    cluster = Replicated()
    stopped: list[bool] = []
    cluster.bench(1).core.stop(lambda: stopped.append(True))
    cluster.settle()
    cluster.advance(100)
    cluster.partition_on(cluster.leader).group.transfer("directory-uuid-1")
    cluster.settle()
    assert not stopped
    cluster.advance(100)
    assert cluster.leader != 1
    cluster.advance(2 * SHUTDOWN_LINGER_MS)
    assert stopped


def test_brokers_that_stop_together_do_not_transfer_leadership_forever() -> None:
    cluster = Replicated(2)
    stopped: list[int] = []
    for number in (1, 2):
        cluster.bench(number).core.stop(partial(stopped.append, number))
        cluster.advance(SHUTDOWN_POLL_MS)
    for _ in range(2_000 // 50):
        cluster.advance(50)
        for number in set(stopped) & set(cluster.brokers):
            cluster.kill(number)  # the process exits
    assert sorted(stopped) == [1, 2]


def test_broker_that_is_closing_its_logs_rejects_batches() -> None:
    bench = Bench()
    bench.create()
    bench.hold_flushes = True
    under_way = bench.send_produce(batch(b"in time"))
    stopped: list[bool] = []
    bench.core.stop(lambda: stopped.append(True))
    bench.settle()
    assert not stopped
    assert isinstance(refusal_of(bench.send_produce(batch(b"too late"))), BrokerStopping)
    bench.hold_flushes = False
    bench.settle()
    assert stopped
    assert under_way.result(m.ProduceResponse).results[0].base_offset == 0
    bench.marks.flush()
    assert bench.crashed().fetch() == [0]


@pytest.mark.parametrize("count", [1, 2])
def test_shutdown_without_a_transfer_target_is_not_delayed(count: int) -> None:
    cluster = Replicated(count)
    if count == 2:
        cluster.kill(2)
    cluster.settle()
    stopped: list[bool] = []
    cluster.bench(1).core.stop(lambda: stopped.append(True))
    cluster.advance(SHUTDOWN_LINGER_MS // 2)
    assert stopped
