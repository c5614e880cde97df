"""What the balancer must remember about an operator's decisions, and the brokers that result."""

from collections.abc import Collection, Iterable
from typing import Self

import msgspec
from msgspec.structs import replace

from ringlog.registry.model import BrokerInfo
from ringlog.registry.plan import Plan, PlanKind, PlanState

DRAINED = 0


class Mark(msgspec.Struct, frozen=True):
    """The weight that an operator's plan gave a broker, which is `DRAINED` if it emptied it."""

    broker_id: int
    directory_id: str
    """The mark ends with this data directory. Empty if it was not known."""
    registered_weight: int
    """A weight also ends when the broker's own setting changes."""
    weight: int

    def applies(self, broker: BrokerInfo) -> bool:
        """Return True if the mark is about this broker as it is now."""
        is_same = broker.broker_id == self.broker_id
        is_same &= self.directory_id in {"", broker.directory_id}
        return is_same and (self.weight == DRAINED or broker.weight == self.registered_weight)


class Balance(msgspec.Struct, frozen=True):
    """The stored record. A cluster that stores none has the defaults."""

    format: int = 1
    heals_by_default: bool = False
    is_paused: bool = False
    automatic_plan: str = ""
    """The id of the last plan that the balancer made."""
    marks: tuple[Mark, ...] = ()

    def weighted(self, brokers: Iterable[BrokerInfo]) -> list[BrokerInfo]:
        """Return the brokers that are not drained, with the weights that plans gave them."""
        weights = ((one, self._weight(one)) for one in brokers)
        return [replace(one, weight=weight) for one, weight in weights if weight != DRAINED]

    def is_drained(self, broker: BrokerInfo) -> bool:
        """Return True if a broker must get no replicas unless an operator names it."""
        return self._weight(broker) == DRAINED

    def _weight(self, broker: BrokerInfo) -> int:
        return next((one.weight for one in self.marks if one.applies(broker)), broker.weight)

    def without_open_marks(self, broker_ids: Collection[int]) -> Self:
        """Drop the marks of these brokers that would also drain a new broker with the same id."""
        kept = (one for one in self.marks if one.directory_id or one.broker_id not in broker_ids)
        return replace(self, marks=tuple(kept))

    def after(self, plan: Plan, broker: BrokerInfo) -> Self:
        """Return the record after an operator has applied or cancelled a plan about `broker`."""
        if plan.plan_id == self.automatic_plan:  # without a pause, it would be planned again
            return replace(self, is_paused=self.is_paused or plan.state is not PlanState.RUNNING)
        if plan.broker_id < 0 or plan.state not in {PlanState.RUNNING, PlanState.CANCELLING}:
            return self
        named = {plan.broker_id, plan.by_broker_id}
        marks = [one for one in self.marks if one.broker_id not in named]
        if plan.state is PlanState.RUNNING and plan.kind is not PlanKind.JOIN:
            marks.append(Mark(plan.broker_id, broker.directory_id, broker.weight, plan.weight))
        return replace(self, marks=tuple(marks))
