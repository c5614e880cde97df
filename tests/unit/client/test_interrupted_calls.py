"""Re-entrant producer calls, made by a signal handler or `__del__` during another call.

Each call is interrupted at every point where CPython can do so. No call may hang, and records must
be stored once, in the order in which the thread sent them.
"""

import itertools
from collections.abc import Callable, Iterator

import pytest

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import ClientClosed
from tests.unit.client.interruptions import STEP_WITH_NEW_CLIENTS, interrupt_everywhere
from tests.unit.client.scripted_broker import ScriptedBroker


class Bench:
    """A producer, with a record of the order in which its sends were made."""

    def __init__(self, broker: ScriptedBroker) -> None:
        self.broker = broker
        self.renew()
        self._times = itertools.count()
        self._given: dict[bytes, tuple[int, int]] = {}

    def renew(self) -> None:
        """Create a new producer. With two records per batch, every second send opens a batch."""
        self.producer = BatchProducer(self.broker.address, batch_size=2)

    def send(self, key: bytes | None = None, headers: dict[str, str] | None = None) -> Delivery:
        begun = next(self._times)
        delivery = self.producer.send("t", b"%d" % begun, key=key, headers=headers)
        self._given[b"%d" % begun] = (begun, next(self._times))
        return delivery

    def check(self) -> None:
        """Check that accepted records are stored once and in order, and rejected ones are not."""
        stored = [value or b"" for value in self.broker.values("t")]
        assert sorted(stored) == sorted(self._given)
        latest = -1
        for begun, ended in map(self._given.__getitem__, stored):
            assert ended > latest, "a later send overtook this record"
            latest = max(latest, begun)


@pytest.fixture
def bench() -> Iterator[Bench]:
    with ScriptedBroker({"t": 1}) as broker:
        yield Bench(broker)


def send_and_wait(bench: Bench) -> None:
    """Send through every code path: with a key, without one, and with further arguments."""
    bench.send(key=b"k")
    bench.send()
    assert bench.send(headers={"a": "b"}).result(20).partition == 0


def send_and_flush(bench: Bench) -> None:
    delivery = bench.send()
    bench.producer.flush(20)
    assert delivery.done()


def ask_for_health(bench: Bench) -> None:
    health = bench.producer.health()
    assert health.state == "ok", health


@pytest.mark.parametrize(
    ("call", "handler"),
    [
        (send_and_wait, send_and_wait),
        pytest.param(send_and_wait, ask_for_health, marks=pytest.mark.long),
        (send_and_flush, send_and_flush),
        (ask_for_health, send_and_wait),
    ],
)
def test_call_can_be_interrupted_anywhere(
    bench: Bench, call: Callable[[Bench], None], handler: Callable[[Bench], None]
) -> None:
    with bench.producer:
        bench.send().result(20)

        def call_and_go_on() -> None:
            call(bench)
            bench.send()

        assert interrupt_everywhere(call_and_go_on, lambda: handler(bench)) > 30
    bench.check()


def test_first_send_can_be_interrupted_anywhere(bench: Bench) -> None:
    """The first send also starts the I/O thread and looks up the topic."""

    def begin() -> None:
        bench.producer.close()
        bench.renew()

    interrupt_everywhere(
        bench.send, lambda: send_and_wait(bench), begin=begin, step=STEP_WITH_NEW_CLIENTS
    )
    bench.producer.close()
    bench.check()


def test_signal_handler_can_close_the_producer_anywhere(bench: Bench) -> None:
    """Accepted records are delivered, and a send that raises stores nothing."""

    def begin() -> None:
        bench.renew()
        bench.send().result(20)

    def call() -> None:
        try:
            bench.send(headers={"a": "b"})
            bench.send()
        except ClientClosed:
            return

    interrupt_everywhere(
        call, lambda: bench.producer.close(20), begin=begin, step=STEP_WITH_NEW_CLIENTS
    )
    bench.producer.close()
    bench.check()
