"""Runs `balance_rules` on the controller, and serializes all changes of plans.

Each controller counts anew, on its monotonic clock, how long a broker has been gone. It also starts
again after it has lost the registry, which may have hidden that a broker was registered.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from ringlog.broker.cluster.balance_rules import Decision, Situation, decide, to_forget
from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.reassignment import Reassigner
from ringlog.broker.cluster.reassignment_status import MoveChecker
from ringlog.broker.cluster.replication_factor import DEFAULT_REPLICATION_FACTOR
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.runtime.interface import Timer
from ringlog.client.errors import Busy
from ringlog.registry.balance import Balance
from ringlog.registry.errors import TopicMissing
from ringlog.registry.model import BrokerInfo
from ringlog.registry.plan import Plan, PlanState

INTERVAL_MS = 10_000

_log = logging.getLogger(__name__)


class Balancer:
    """Runs on the reactor thread, except where a method says that it blocks."""

    def __init__(
        self, context: Context, routing: Routing, reassigner: Reassigner, checker: MoveChecker
    ) -> None:
        self._context, self._registry, self._runtime = context, context.registry, context.runtime
        self._routing, self._reassigner, self._checker = routing, reassigner, checker
        self.record = Balance()
        """The stored record, while this broker is the controller."""
        self.decision = Decision("")
        """The last decision, while this broker is the controller."""
        self._epoch, self._loaded_epoch = -1, -1
        self._since_ms: dict[tuple[int, bool], int] = {}
        """Since when each broker has been gone (False) or up (True)."""
        self._timer: Timer | None = None
        self._settled: object = None
        """The inputs of the last decision, if it cannot change while they stay the same."""
        self._is_changing = self._is_deciding = False

    def follow(self) -> None:
        """Start or stop after a change of the registry, and note which brokers are up."""
        is_active = self._context.config.zookeeper and self._routing.controller_error() is None
        epoch = self._registry.membership().controller_epoch if is_active else -1
        if epoch != self._epoch:
            self.stop()
            self._epoch, self._loaded_epoch, self._since_ms = epoch, -1, {}
            self.decision, self._settled = Decision(""), None
            if is_active:
                self._tick()
        elif is_active:
            for broker in self._routing.in_service():
                self._since_ms.pop((broker.broker_id, False), None)

    def stop(self) -> None:
        """Make no further decision."""
        if self._timer is not None:
            self._timer.cancel()

    def mode(self, record: Balance) -> str:
        """Return `off`, `heal` or `full`."""
        mode = self._context.config.auto_balance
        return mode if mode != "default" else "heal" if record.heals_by_default else "off"

    def guarded[R](self, change: Callable[[], R]) -> Callable[[], R]:
        """Return `change` as the only job that may change plans until it has run on a worker.

        Raises:
            Busy: Another such job has not ended. Otherwise two plans could start at once.
        """
        if self._is_changing:
            raise Busy("another plan is being applied or cancelled", hint="try again in a moment")
        self._is_changing = True

        def ended() -> None:
            self._is_changing = False
            self._reassigner.reread()

        def work() -> R:
            try:
                return change()
            finally:
                self._runtime.post(ended)

        return work

    def update(self, change: Callable[[Balance], Balance]) -> None:
        """Change the stored record. It blocks, and must be part of a `guarded` job."""
        before = self._registry.balance()
        if (after := change(before)) != before:
            self._registry.store_balance(after)
        self.record = after

    def note(self, plan: Plan) -> Plan:
        """Remember that an operator has applied or cancelled a plan. Like `update`."""
        broker = self._routing.known_brokers.get(plan.broker_id) or BrokerInfo(plan.broker_id, "")
        self.update(lambda record: record.after(plan, broker))
        if plan.state is PlanState.RUNNING and plan.broker_id < 0:
            changed = (move for move in plan.moves if len(move.after) != len(move.before))
            for name in {m.topic for m in changed if len(m.after) < DEFAULT_REPLICATION_FACTOR}:
                with suppress(TopicMissing):
                    self._registry.state_factor(name)
        return plan

    def explain(self) -> Callable[[], Decision]:
        """Return a job that blocks, and returns the decision for the present moment."""
        situation = self._situation()

        def work() -> Decision:
            record = self._registry.balance()
            found = self._decide(situation._replace(record=record, mode=self.mode(record)))
            if found.start is None:
                return found
            plan = found.start
            whose = f" for broker {plan.broker_id}" if plan.broker_id >= 0 else ""
            return Decision(f"it is about to start a {plan.kind} plan{whose}")

        return work

    def _situation(self) -> Situation:
        view, members = self._registry.view(), self._registry.membership()
        now_ms, registered = self._runtime.monotonic_ms(), {b.broker_id for b in members.brokers}
        holders = view.replica_holders()
        states = {
            (one, self._routing.is_alive(one, members) and one not in self._routing.withdrawn)
            for one in holders | registered
        }
        since = self._since_ms = {state: self._since_ms.get(state, now_ms) for state in states}
        gone_ms, up_ms = (
            {broker: now_ms - ms for (broker, is_up), ms in since.items() if is_up is wanted}
            for wanted in (False, True)
        )
        known = tuple(self._routing.known_brokers.values())
        mode, after_ms = self.mode(self.record), self._context.config.heal_after_ms
        plan = self._reassigner.plan
        return Situation(
            mode,
            after_ms,
            self.record,
            view,
            self._routing.in_service(),
            known,
            gone_ms,
            up_ms,
            plan,
        )

    def _decide(self, situation: Situation) -> Decision:
        plan_id = f"{self._context.rng.getrandbits(64):016x}" if situation.mode != "off" else ""
        return decide(situation, self._checker, plan_id, self._runtime.now_ms())

    def _tick(self) -> None:
        epoch, runtime = self._epoch, self._runtime
        interval_ms = min(INTERVAL_MS, self._context.config.heal_after_ms // 4)
        self._timer = runtime.call_at(runtime.monotonic_ms() + interval_ms, self._tick)
        inputs = (self._registry.view().version, self._routing.in_service(), self.record)
        if self._is_deciding or self._is_changing or inputs == self._settled:
            return
        situation = self._situation()

        def loaded(record: Balance | None, _error: Exception | None) -> None:
            self._is_deciding = False
            if record is not None and epoch == self._epoch and not self._is_changing:
                self.record, self._loaded_epoch = record, epoch

        def decided(decision: Decision | None, error: Exception | None) -> None:
            self._is_deciding = False
            if decision is None:
                _log.warning("the balancer cannot decide: %s", error)
            elif epoch == self._epoch:
                is_registered = len(situation.up_ms) == len(situation.brokers)
                is_idle = decision.is_final and is_registered
                self._settled = inputs if is_idle else None
                self._act(decision)

        self._is_deciding = True
        if self._loaded_epoch != epoch:
            runtime.run(self._registry.balance, loaded)
        elif retired := to_forget(situation):
            self._forget(retired)
        else:
            runtime.run(lambda: self._decide(situation), decided)

    def _forget(self, retired: set[int]) -> None:
        def work() -> None:
            for row in self._registry.view().deleted.values():
                if awaited := retired.intersection(row.pending):
                    self._registry.confirm_deleted(row.topic.topic_uuid, sorted(awaited))
            # The marks go last, so that a new controller can finish this.
            self.update(lambda record: record.without_open_marks(retired))

        def done(_none: None, error: Exception | None) -> None:
            self._is_deciding = False
            if error is None:
                _log.info("forgot the decommissioned brokers %s", sorted(retired))
            else:
                _log.info("the balancer will try again: %s", error)

        self._runtime.run(self.guarded(work), done)

    def _act(self, decision: Decision) -> None:
        before, self.decision = self.decision, decision
        if decision.is_stuck and not before.is_stuck:
            _log.warning("balancer: %s", decision.text)
        if self._is_changing or not (decision.start or decision.cancel):
            return

        def work() -> None:
            if decision.cancel is not None:
                self._reassigner.cancel(decision.cancel.plan_id)
            elif (plan := decision.start) and not self._registry.balance().is_paused:
                self._reassigner.check_can_start(plan, {})  # few plans are kept
                self.update(lambda record: replace(record, automatic_plan=plan.plan_id))
                self._registry.store_plan(plan)
                speed = self._context.config.replica_copy_bytes_per_second
                self._reassigner.apply(plan.plan_id, speed, {})

        def done(_none: None, error: Exception | None) -> None:
            if error is None:
                _log.warning("balancer: %s", decision.text)
            else:
                _log.info("the balancer will try again: %s", error)

        self._runtime.run(self.guarded(work), done)
