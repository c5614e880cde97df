"""A simulated pipe delivers messages in order, and delivers none after it is closed."""

import random

from ringlog.tools.simulator.cluster.events import EventLoop
from ringlog.tools.simulator.cluster.links.network import Frames, Network, Pipe


class Net:
    """A pipe from `a` to `b` and the messages that it has delivered."""

    def __init__(self, seed: int = 0) -> None:
        self.events = EventLoop(random.Random(seed))
        self.weather = Network(self.events, random.Random(seed), latency_us=1_000)
        self.arrived: list[bytes] = []
        self.pipe = self.make()

    def make(self) -> Pipe:
        return Pipe(self.weather, ("a", "b"), self._arrived)

    def _arrived(self, frames: Frames) -> None:
        self.pipe.mark_read()
        self.arrived.append(bytes(frames[0]))

    def send(self, *words: bytes) -> None:
        for word in words:
            self.pipe.send([word])

    def run(self, until_us: int = 1 << 60) -> None:
        """Run all events up to `until_us`."""
        marks: list[object] = []
        self.events.at(until_us, marks.append, None)
        while not marks:
            self.events.step()


def test_messages_arrive_in_order_despite_random_latency() -> None:
    words = [b"%d" % number for number in range(100)]
    for seed in range(20):
        net = Net(seed)
        net.send(*words)
        assert net.pipe.in_flight == 100
        net.run()
        assert net.arrived == words
        assert net.pipe.in_flight == 0


def test_closing_a_pipe_loses_only_its_last_messages() -> None:
    some = 0
    for seed in range(20):
        net = Net(seed)
        net.send(*[b"%d" % number for number in range(10)])
        net.pipe.close(2_000)
        net.run()
        assert net.arrived == [b"%d" % number for number in range(len(net.arrived))]
        some += 0 < len(net.arrived) < 10
    assert some


def test_closed_pipe_delivers_nothing() -> None:
    net = Net()
    net.pipe.close(0)
    net.send(b"late")
    net.run()
    assert net.arrived == []


def test_messages_held_by_a_cut_arrive_in_order_when_it_heals() -> None:
    net = Net()
    net.send(b"0")
    net.weather.cut(("a", "b"))
    net.run(50_000)
    assert net.arrived == []
    net.send(b"1")
    net.weather.heal(("a", "b"))
    net.send(b"2")
    net.run()
    assert sorted(net.arrived) == [b"0", b"1", b"2"]
    assert net.arrived == [b"0", b"1", b"2"]


def test_pipe_closed_during_a_cut_delivers_nothing() -> None:
    net = Net()
    net.weather.cut(("a", "b"))
    net.send(b"0")
    net.run(50_000)
    net.pipe.close(0)
    net.weather.heal(("a", "b"))
    net.run()
    assert net.arrived == []


def test_one_way_cut_is_reported_for_both_directions_but_blocks_one() -> None:
    net = Net()
    net.weather.cut(("b", "a"))
    assert net.weather.is_cut("a", "b")
    assert net.weather.is_cut("b", "a")
    net.send(b"still")
    net.run()
    assert net.arrived == [b"still"]


def test_cut_since_returns_the_time_of_the_oldest_cut() -> None:
    net = Net()
    assert net.weather.cut_since_us("a", "b") == -1
    net.run(7_000)
    net.weather.cut(("a", "b"))
    net.run(9_000)
    net.weather.cut(("b", "a"))
    assert net.weather.cut_since_us("a", "b") == 7_000
    net.weather.heal_all()
    assert net.weather.cut_since_us("a", "b") == -1


def test_congestion_slows_only_one_direction() -> None:
    net = Net()
    net.weather.congestion["a", "b"] = 100
    assert net.weather.delay_us(("a", "b")) >= 100_000
    assert net.weather.delay_us(("b", "a")) < 100_000
