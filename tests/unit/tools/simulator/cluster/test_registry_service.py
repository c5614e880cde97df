"""Broker sessions in the simulated ZooKeeper service."""

import random

from ringlog.registry.model import BrokerInfo
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.cluster.registry_service import SESSION_US, RegistryService
from ringlog.tools.simulator.scheduler import Action


class Broker(Process):
    """A process that simply runs each event."""

    def __init__(self, events: EventLoop) -> None:
        super().__init__("b1", events, Clock(events, 1_000, 0))

    def run_event(self, kind: Kind, action: Action, argument: object) -> None:
        del kind
        action(argument)


def run_for(events: EventLoop, time_us: int) -> None:
    end = [False]
    events.after(time_us, lambda _: end.__setitem__(0, True), None)
    while not end[0] and events.step():
        pass


def info(life: int) -> BrokerInfo:
    return BrokerInfo(1, "b1:5555", peer_endpoint="b1:5556", boot_id=f"{life}", directory_id="d1")


def test_restarted_broker_registers_after_reconnecting_while_its_old_session_exists() -> None:
    for seed in range(20):
        events = EventLoop(random.Random(seed))
        service, broker = RegistryService(events, random.Random(seed)), Broker(events)
        service.join(broker, info(1))
        run_for(events, 50_000)
        service.leave(broker, at_once=False)
        broker.next_generation()
        service.join(broker, info(2))
        service.set_disconnected(1, is_disconnected=True)
        run_for(events, 100_000)
        assert service.shared.brokers == {1: info(1)}, "the old session is still there"
        service.set_disconnected(1, is_disconnected=False)
        run_for(events, SESSION_US)
        assert service.shared.brokers == {1: info(2)}
