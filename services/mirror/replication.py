"""One direction of mirroring: the repeated step that keeps a standby in line with its primary."""

from typing import NamedTuple, Self

from ringlog.services.mirror.differences import Sites
from ringlog.services.mirror.failback import Failback
from ringlog.services.mirror.groups import GroupCopier
from ringlog.services.mirror.reconciliation import Outcome, Reconciler
from ringlog.services.mirror.records import Copier
from ringlog.services.mirror.sites import Problems, SiteClient, Survey
from ringlog.services.mirror.topics import TopicPlan, sync_topics


class Progress(NamedTuple):
    """The surveys that a step was based on, and what it found."""

    here: Survey
    there: Survey
    plan: TopicPlan
    reconciled: Outcome


class Replication:
    """Copies from `source` to `target` for the duration of a `with` block.

    Records flow in the background. Everything else happens in `step`, which takes surveys that were
    made after `groups.read`.
    """

    def __init__(self, source: SiteClient, target: SiteClient, problems: Problems) -> None:
        self.source, self.target = source, target
        self.groups = GroupCopier(source, target)
        self.reconciler = Reconciler(problems)
        self._problems = problems
        self._copier = Copier(source, target, problems)
        self._saver = Copier(target, target, problems)
        self._failback = Failback(source, target)
        self._reported: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.pause()

    def pause(self) -> None:
        """Stop copying records until the next step."""
        self._copier.stop()
        self._saver.stop()

    def step(self, here: Survey, there: Survey) -> Progress:
        """Bring topics and groups up to date, and copy records between the current leaders."""
        sites = Sites(self.source, self.target, here, there)
        reconciled = self.reconciler.step(sites, self.groups.exported)
        plan = sync_topics(*sites, reconciled.held)
        remote, local = self._failback.step(plan, there, reconciled.held)
        self._copier.assign(remote, here, there)
        self._saver.assign(local, there, there)
        self.groups.write(plan.routes, here, there)
        self._problems.report_if_lasting("copying groups", self.groups.error)
        for name in {*self._reported, *plan.problems}:
            self._problems.report(name, plan.problems.get(name))
        self._reported = set(plan.problems)
        return Progress(here, there, plan, reconciled)
