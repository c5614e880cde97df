"""Checks that a scan of all partitions finds no work that a consumer's marks have missed."""

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.partition_state import FetchStatus
from ringlog.client.group.changed_partitions import is_quiet
from ringlog.client.group.delivery_conditions import apply_delivery_conditions
from ringlog.client.group.joining.coordinator_client import CoordinatorRequest
from ringlog.client.group.joining.membership import MemberState
from ringlog.client.group.member import GroupCore


def check_fetcher(fetcher: Fetcher) -> None:
    """Assert that each unmarked partition has nothing to deliver and needs no request."""
    for partition, state in fetcher.states.items():
        if partition in fetcher.marked:
            continue
        assert not state.chunks, f"{partition} is unmarked, but has records"
        assert state.error is None, f"{partition} is unmarked, but has an error"
        assert state.status is FetchStatus.READY, f"{partition} is unmarked, but has no position"
        session = fetcher.sessions.get(state.request_broker)
        is_parked = session is not None and session.holds(state)
        assert is_parked if state.fetching else state.paused, f"{partition} is never fetched"


class ScannedCore(GroupCore):
    """A member that visits its unmarked partitions after each step, and asserts they are idle."""

    def step(self, now_ms: int) -> list[CoordinatorRequest]:
        """Take a step, and then scan."""
        requests = super().step(now_ms)
        check_fetcher(self._fetcher)
        check_fetcher(self._ranges)
        if self.member.state is MemberState.IN:
            self._scan(now_ms)
        return requests

    def _scan(self, now_ms: int) -> None:
        inactive, due_ms = self.inactive_partitions, self.changes.next_due_ms
        assert inactive == self._inactive & self.partitions.keys(), "a pause was missed"
        for partition, one in self.partitions.items():
            if partition in self.changes.partitions:
                continue
            assert is_quiet(one), f"{partition} is unmarked, but has work in progress"
            times = (
                one.outbox.next_check_ms,
                one.outbox.withdraw_ms,
                *(retry.due_ms for retry in one.redeliveries.retries),
            )
            for at_ms in (at_ms for at_ms in times if at_ms is not None):
                assert now_ms < (due_ms or 0) <= at_ms, f"{partition} misses a deadline"
            if (state := one.fetch_state) is not None:
                before = state.paused, state.is_gate_closed, state.prefetch_until
                is_suspended = self.is_suspended(now_ms) or partition in inactive
                apply_delivery_conditions(one, self._isolation.active, is_suspended=is_suspended)
                after = state.paused, state.is_gate_closed, state.prefetch_until
                assert before == after, f"{partition} is unmarked, but its gate is out of date"
