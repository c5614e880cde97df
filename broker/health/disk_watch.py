"""Reports a stalled disk, and moves this broker's roles to others without using that disk.

`stall_rules` decides. A withdrawn broker hands over its partitions, and with them its groups,
transactions and scheduled records. It resigns as the controller, which also moves the backup. It
stays connected, so that it can redirect clients, vote if its disk allows, and say what is wrong.
"""

import logging
from collections.abc import Callable, Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.health.stall_rules import StallRules
from ringlog.client.protocol.health import Problem, problem

_log = logging.getLogger(__name__)


class DiskWatch:
    """Applies the `StallRules` to this broker. Reactor thread only."""

    def __init__(
        self, context: Context, cluster: Cluster, hand_over: Callable[[frozenset[int]], None]
    ) -> None:
        """Each check calls `hand_over` with the brokers that should take over, usually none."""
        self.rules = StallRules(context.config.disk_timeout_ms)
        self._context = context
        self._cluster = cluster
        self._hand_over = hand_over
        self._logged = ""
        self._version = -1
        """The registry's version at the previous check."""

    def check(self) -> Iterator[Problem]:
        """Measure the disk, act on the result, and yield the problem if there is one."""
        context = self._context
        routing = self._cluster.routing
        disks = self._cluster.space
        rules = self.rules
        me = context.broker_id
        others = routing.known_brokers.keys() - {me}
        peers = set(filter(routing.is_connected, others - routing.withdrawn))
        rules.observe(context.disk_wait_ms(), context.runtime.monotonic_ms())
        rules.decide({one: disks.worst_wait_ms(one) for one in peers}, len(others) + 1)
        is_too_full = self._cannot_save_registry() and disks.is_full(me)
        disks.publish_speed(rules.worst_ms, is_withdrawn=rules.is_withdrawn or is_too_full)
        # A controller with a full disk would refuse new topics, and may fail to save any change.
        registered = {one.broker_id for one in context.registry.membership().brokers}
        is_worse_off = disks.is_full(me) and not all(map(disks.is_full, peers & registered))
        context.registry.set_passive(is_passive=rules.is_withdrawn or is_worse_off)
        self._hand_over(rules.fit if rules.is_withdrawn else frozenset())
        text = self._describe()
        if text != self._logged:
            self._logged = text
            _log.warning("%s", text or "the disk answers again, and this broker is in service")
        if text:
            yield problem("disk_stalled", text, broker_id=me)

    def _cannot_save_registry(self) -> bool:
        """Return True if a change that the previous check saw has still not been saved.

        This broker then creates and deletes no replicas, so the controller must not wait for it.
        """
        registry = self._context.registry
        seen = self._version
        self._version = registry.view().version
        return registry.stored_view().version < seen

    def _describe(self) -> str:
        rules = self.rules
        disk = f"the disk of broker {self._context.broker_id}"
        if rules.is_stalled:
            effect = (
                "the broker gives up the roles that others can take"
                if rules.is_withdrawn
                else "the broker keeps its roles, because too few others have a faster disk"
            )
            return (
                f"{disk} has hung or been very slow for over "
                f"{self._context.config.disk_timeout_ms / 1000:g} s; {effect}; "
                "check the volume of its data directory, and dmesg"
            )
        if rules.is_withdrawn:
            return (
                f"{disk} was stalled; the broker takes its roles back when the disk has "
                f"answered promptly for {rules.probation_ms / 1000:g} s"
            )
        return ""
