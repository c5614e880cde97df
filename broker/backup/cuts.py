"""Chooses the state that a checkpoint will hold: the groups' progress and the end of each log.

Without transactions, it is enough to read progress before results (see `archive.consistency`). With
them, the cut is read again while no transaction is committing. Each one then has its markers and
its acks all inside the cut or all outside. `docs/internals/backup.md` shows the race.
"""

from collections.abc import Callable
from typing import NamedTuple

from ringlog.broker.backup.source import Bounds, Groups, Source
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.owned_topics import CHUNKS, JOBS, SCHEDULED, SCHEMAS, owner_of
from ringlog.client.protocol.transactions import MAX_PAUSE_MS
from ringlog.registry.model import RegistryState, TopicInfo, TopicState

_FIRST, _MIDDLE, _LAST = range(3)
_STAGES = {SCHEDULED: _FIRST, JOBS: _FIRST, CHUNKS: _LAST, SCHEMAS: _LAST}
"""A topic's ends are read before those of the topics that its records refer to."""


class Cut(NamedTuple):
    """The state of the cluster that a round copies."""

    groups: Groups
    topics: dict[str, TopicInfo]
    bounds: dict[str, dict[int, Bounds]]
    """The offsets of the topics that could be read."""
    problems: list[str]

    def may_lack_commit_for(self, name: str) -> bool:
        """Return True for positions of jobs whose records may not be committed in this cut.

        Without a pause, a commit marker can have reached the positions but not yet the records,
        which the checkpoint would then count as aborted.
        """
        owner = owner_of(self.topics[name])
        if owner.kind is not JOBS or not self.problems:
            return False
        partitions = self.bounds.get(owner.topic, {}).values()
        return any(one.end < one.high_watermark for one in partitions)


def take_cut(source: Source, view: Callable[[], RegistryState], token: int) -> Cut:
    """Return a cut. If it has no problems, it has each transaction whole or not at all."""
    cut = _read(source, view)
    # A cut that is incomplete anyway is not worth a pause, which would last until its timeout.
    if cut.problems or not uses_transactions(source, view()):
        return cut
    failure = source.pause_commits(token, MAX_PAUSE_MS)
    try:
        if not failure:
            cut = _read(source, view)
    finally:
        late_failure = source.pause_commits(token, 0)
    if failure or late_failure:
        cut.problems.append(f"it may hold part of a transaction: {failure or late_failure}")
    return cut


def uses_transactions(source: Source, state: RegistryState) -> bool:
    """Return False only if no transaction can have committed during the round so far."""
    return GROUPS_TOPIC in state.topics and source.may_have_transactional_ids()


def _read(source: Source, view: Callable[[], RegistryState]) -> Cut:
    groups = source.groups() if GROUPS_TOPIC in view().topics else Groups({}, set(), {})
    cut = Cut(groups, topics={}, bounds={}, problems=[])
    for number, error in groups.failed.items():
        cut.problems.append(f"the groups of {GROUPS_TOPIC}-{number}: {error.cause}")
    for stage in (_FIRST, _MIDDLE, _LAST):
        # Each stage takes a new view, as the last one may refer to a new topic or partition.
        topics = [
            topic
            for topic in view().topics.values()
            if topic.state is TopicState.ONLINE and not topic.is_internal
            if _STAGES.get(owner_of(topic).kind, _MIDDLE) == stage
        ]
        for topic, found in zip(topics, source.survey(topics), strict=True):
            cut.topics[topic.name] = topic
            if isinstance(found, RinglogError):
                cut.problems.append(f"topic {topic.name!r}: {found.cause}")
            else:
                cut.bounds[topic.name] = found
    return cut
