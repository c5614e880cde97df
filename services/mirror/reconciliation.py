"""Brings a standby's state in line with its primary's, apart from copying what is new.

Each check compares the two sites as they are now, and yields differences. A mirror repairs those
that it can and reports the rest to the standby's brokers, for `doctor`, the console and the alerts.
`status` runs the same checks and repairs nothing.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import AtBroker
from ringlog.client.protocol.mirror import MAX_REPORTED, GroupProgress, ReportDifferencesRequest
from ringlog.services.mirror.access import access_differences, access_to_copy
from ringlog.services.mirror.differences import (
    Difference,
    Sites,
    deleted_records,
    deleted_topics,
    group_differences,
    missing_copies,
    missing_records,
    unfinished_rebuilds,
)
from ringlog.services.mirror.sites import SURVEY_TIMEOUT_MS, Problems, log
from ringlog.services.mirror.tombstones import TombstoneCheck

Check = Callable[[Sites], Iterable[Difference]]
Exported = Mapping[str, Sequence[GroupProgress]]

INTERVAL_MS = 1_000
"""How often a running mirror compares groups and users, and reports to the standby."""


class Outcome(NamedTuple):
    """What is left after one round of repairs."""

    held: dict[str, str]
    """The topics that must not be copied until the next survey, each with its `saved_as`."""
    missing_rights: list[str]
    is_done: bool
    """Whether every check ran, and every repair succeeded."""


def _checks(tombstones: TombstoneCheck, exported: Exported) -> list[tuple[str, Check, bool]]:
    """Return each check with its subject, and whether it must run before records are copied."""
    return [
        ("rebuilt topics", unfinished_rebuilds, True),
        ("deleted topics", deleted_topics, True),
        ("compacted topics", tombstones, True),
        ("deleted records", deleted_records, False),
        ("missing records", missing_records, False),
        ("groups", partial(group_differences, exported=exported), False),
        ("users and ACLs", access_to_copy, False),
        ("rights", access_differences, False),
    ]


def find_differences(sites: Sites, exported: Exported) -> list[Difference]:
    """Return everything in which the sites differ, and change nothing."""
    checks = (check for _, check, _ in _checks(TombstoneCheck(), exported))
    return [one for check in (missing_copies, *checks) for one in check(sites)]


class Reconciler:
    """Repairs and reports the differences between two sites, one round at a time."""

    def __init__(self, problems: Problems) -> None:
        self.tombstones = TombstoneCheck()
        self.is_draining = False
        """Whether a promotion is waiting, so that every round runs all checks."""
        self._problems = problems
        self._left: dict[str, list[Difference]] = {}
        self._next_ms = 0

    def step(self, sites: Sites, exported: Exported) -> Outcome:
        """Run the checks that are due, with the groups that were `exported` from the primary."""
        is_full = self.is_draining or monotonic_ms() >= self._next_ms
        held, is_done = dict[str, str](), is_full
        for subject, check, is_urgent in _checks(self.tombstones, exported):
            if is_full or is_urgent:
                is_done &= self._run(subject, check, sites, held)
        left = [one for found in self._left.values() for one in found]
        if is_full and not self.is_draining:
            self._report(sites, [one.text for one in left if one.kind != "kept"])
            self._next_ms = monotonic_ms() + INTERVAL_MS
        return Outcome(held, [one.text for one in left if one.kind == "rights"], is_done)

    def _run(self, subject: str, check: Check, sites: Sites, held: dict[str, str]) -> bool:
        """Run one check and its repairs. Return True if nothing is due any more."""
        left, failure, is_done = [], None, True
        try:
            for one in check(sites):
                held.update({one.topic: one.saved_as} if one.topic else {})
                if one.repair is not None:
                    failure = _attempt(one) or failure
                elif one.kind == "due":
                    is_done = False
                elif one.kind != "behind":
                    left.append(one)
        except RinglogError as error:
            failure, left = error, self._left.get(subject, [])
        known = {one.text for one in self._left.get(subject, ())}
        for one in left:
            if one.text not in known and one.kind != "kept":
                log.warning("%s", one.text)
        self._left[subject] = left
        self._problems.report_if_lasting(f"reconciling {subject}", failure)
        return is_done and failure is None

    def _report(self, sites: Sites, texts: list[str]) -> None:
        # Problems with a topic, a partition or a kind of copying have a string or a tuple as key.
        problems = self._problems.current.copy().items()
        texts += [text for subject, text in problems if isinstance(subject, str | tuple)]
        version = sites.there.record.version
        request = ReportDifferencesRequest(version, len(texts), texts[:MAX_REPORTED])
        requests = [(AtBroker(one), request) for one in sites.there.broker_ids]
        # A broker that misses the reports says so by itself.
        sites.target.client.call_all(requests, timeout_ms=SURVEY_TIMEOUT_MS, retry=False)


def _attempt(difference: Difference) -> RinglogError | None:
    assert difference.repair is not None
    try:
        difference.repair()
    except RinglogError as error:
        return error
    log.info("updated the standby: %s", difference.text)
    return None
