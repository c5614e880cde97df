"""The registry of a simulated cluster: one state shared by all brokers, each with its own view.

`SharedRegistry` is the service; `ModelRegistry` one broker's client of it. A client sees a change
when it `catches_up`, so that tests choose who knows what. `away` cuts a client off.
"""

from collections.abc import Callable, Sequence

import msgspec

from ringlog.registry.errors import ChangeUnknown, NotController, RegistryAway
from ringlog.registry.interface import NOBODY, Membership
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.plan import Plan, unknown_plan
from ringlog.registry.topic_changes import Change, TopicChanges


class SharedRegistry:
    """What ZooKeeper would hold."""

    def __init__(self) -> None:
        self.state = RegistryState()
        self.brokers: dict[int, BrokerInfo] = {}
        self.controller_id = NOBODY
        self.controller_epoch = 0
        self.plans: list[Plan] = []
        self.clients: dict[int, ModelRegistry] = {}
        self.on_change: Callable[[], None] = _pass_over
        """Called after each change of topics, brokers or controller."""

    def register(self, broker: BrokerInfo) -> None:
        """A broker is there."""
        self.brokers[broker.broker_id] = broker
        self.elect()
        self.on_change()

    def expire(self, broker_id: int) -> None:
        """A session ends."""
        self.brokers.pop(broker_id, None)
        if self.controller_id == broker_id:
            self.controller_id = NOBODY
        self.elect()
        self.on_change()

    def elect(self, broker_id: int | None = None) -> None:
        """Whoever is there becomes controller when nobody is, or the one named does."""
        if broker_id is not None or (self.controller_id == NOBODY and self.brokers):
            self.controller_id = min(self.brokers) if broker_id is None else broker_id
            self.controller_epoch += 1


class ModelRegistry(TopicChanges):
    """`registry.interface.Registry` of one broker."""

    def __init__(self, shared: SharedRegistry, broker_id: int) -> None:
        self._shared = shared
        self._broker_id = broker_id
        self._view = shared.state
        self._members = Membership(())
        self._subscribers: list[Callable[[], None]] = []
        self.away = False
        self.broken: Exception | None = None
        self.troubles: list[str] = []
        """What befalls the next changes, each: `away` (not made), `unknown` (made), or `none`."""
        self.is_lazy = False
        """Whether changes are seen only by an explicit `catch_up`."""
        shared.clients[broker_id] = self
        self.catch_up()

    def catch_up(self) -> None:
        """See what there is now."""
        shared = self._shared
        if self.away:
            self._members = msgspec.structs.replace(
                self._members, connected=False, trouble="ZooKeeper is away", hint="wait"
            )
        else:
            self._view = shared.state
            self._members = Membership(
                tuple(shared.brokers[key] for key in sorted(shared.brokers)),
                shared.controller_id,
                shared.controller_epoch,
            )
        for subscriber in self._subscribers:
            subscriber()

    def view(self) -> RegistryState:
        """See `Registry.view`."""
        return self._view

    def membership(self) -> Membership:
        """See `Registry.membership`."""
        return self._members

    def look_at_brokers(self) -> None:
        """See `Registry.look_at_brokers`."""
        if self.away:
            raise RegistryAway("ZooKeeper is away")
        self.catch_up()

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """See `Registry.subscribe`."""
        self._subscribers.append(on_change)

    def store_plan(self, plan: Plan) -> None:
        """See `Registry.store_plan`."""
        self._check_controller()
        self._shared.plans.insert(0, plan)

    def update_plan(self, plan: Plan) -> None:
        """See `Registry.update_plan`."""
        self._check_controller()
        plans = self._shared.plans
        kept = [number for number, one in enumerate(plans) if one.plan_id == plan.plan_id]
        if not kept:
            raise unknown_plan(plan.plan_id)
        plans[kept[0]] = plan

    def plans(self) -> Sequence[Plan]:
        """See `Registry.plans`."""
        if self.away:
            raise RegistryAway("ZooKeeper is away")
        return tuple(self._shared.plans)

    def republish(self) -> None:
        """See `Registry.republish`."""
        raise RegistryAway("a model has nothing to put right")

    def failure(self) -> Exception | None:
        """See `Registry.failure`."""
        return self.broken

    def close(self) -> None:
        """See `Registry.close`; the session is the service's."""
        self._shared.clients.pop(self._broker_id, None)

    def _check_controller(self) -> None:
        if self.away:
            raise RegistryAway("ZooKeeper is away")
        if self._shared.controller_id != self._broker_id:
            raise NotController(f"broker {self._shared.controller_id} is the controller")

    def _change(self, change: Change) -> RegistryState:
        shared = self._shared
        self._check_controller()
        trouble = self.troubles.pop(0) if self.troubles else "none"
        if trouble == "away":
            raise RegistryAway("ZooKeeper is away for this call")
        shared.state = change(shared.state)
        self.catch_up()
        for client in list(shared.clients.values()):
            if client is not self and not client.is_lazy:
                client.catch_up()
        shared.on_change()
        if trouble == "unknown":
            raise ChangeUnknown("the answer was lost")
        return shared.state


def _pass_over() -> None:
    """Nobody cares."""
