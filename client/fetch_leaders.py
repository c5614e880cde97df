"""Which broker a fetcher asks for a partition, and what it does while it knows none.

Owns what a fetcher has heard against the metadata, and which topics it wants looked up again. Must
not know positions, buffers, or how long a pause is.

Invariants:
    FLE1 What a refusal says, and that a topic is doubted, reaches the metadata by `correct`: an
         answer is taken in without it.
    FLE2 The topic of a partition that finds no leader is looked up again, after each answer anew,
         until one is found or the partition halts.
    FLE3 A pause is cut short, and a late answer given up, only for another broker than the one that
         was asked.
"""

from collections.abc import Iterable

from ringlog.client.errors import BrokerError, NotLeader, RinglogError, error_from
from ringlog.client.fetch_slot import Slot, SlotState
from ringlog.client.metadata import NO_LEADER, MetadataCache
from ringlog.client.redirects import MAX_HOPS, learn
from ringlog.client.requests import AtLeader
from ringlog.storage.types import TopicPartition


class Leaders:
    """See the module. One for each fetcher, under its lock."""

    def __init__(self) -> None:
        self.stale_topics: set[str] = set()
        """Topics whose metadata should be asked for again."""
        self._doubted: set[str] = set()
        """Topics of which nothing known is believed any more."""
        self._refused: list[tuple[Slot, NotLeader]] = []
        """Partitions that a broker does not lead: what it says is learned in the next turn."""

    def doubt(self, topic: str) -> None:
        """Believe nothing that is known of a topic."""
        self._doubted.add(topic)

    def on_error(self, slot: Slot, error: RinglogError) -> None:
        """The broker that was asked has refused a partition, or was not reached."""
        slot.seeks_leader = not isinstance(error, BrokerError) or error.refresh_metadata
        if isinstance(error, NotLeader):
            self._refused.append((slot, error))
        elif slot.seeks_leader:
            # The broker may be gone, and lead nothing any more.
            self.stale_topics.add(slot.partition.topic)

    def correct(self, metadata: MetadataCache) -> None:
        """Bring into `metadata` what was heard since the last time."""
        while self._doubted:
            metadata.forget(self._doubted.pop())
        for slot, error in self._refused:
            if not learn(metadata, AtLeader(*slot.partition), error, refused_by=slot.asked_of):
                self.stale_topics.add(slot.partition.topic)
        self._refused.clear()

    def ask_again(self, slots: Iterable[Slot]) -> None:
        """Metadata came: what still seeks its leader wants the next answer."""
        for slot in slots:
            if slot.seeks_leader and slot.state is not SlotState.HALTED:
                self.stale_topics.add(slot.partition.topic)

    def gives_up(self, slot: Slot, metadata: MetadataCache) -> bool:
        """Whether the late answer of a slot is waited for no longer: another leads since."""
        leader = metadata.leader(*slot.partition)
        is_newer = metadata.leader_epoch(*slot.partition) > slot.asked_epoch
        if not is_newer or leader in {NO_LEADER, slot.asked_of}:
            self.stale_topics.add(slot.partition.topic)
            return False
        slot.version += 1
        slot.fetching = False
        return True

    def find(self, slot: Slot, metadata: MetadataCache) -> int | RinglogError:
        """The broker to ask, or why there is none just now; NO_LEADER: the slot was halted."""
        topic, number = slot.partition
        view = metadata.topic(topic)
        missing = metadata.missing(topic)
        if view is None and missing is not None and not slot.is_granted:
            slot.halt(error_from(missing))
            return NO_LEADER
        leader = metadata.leader(topic, number)
        is_other = slot.is_granted and view is not None and view.topic_uuid != slot.topic_uuid
        if view is None or leader < 0 or is_other:
            refusal = None if is_other else metadata.refusal(topic, number, slot.look)
            if refusal is not None:
                if not slot.is_granted:
                    slot.halt(refusal)
                    return NO_LEADER
                slot.tell_once(refusal)
            self.stale_topics.add(topic)
            slot.asked_of = NO_LEADER
            slot.seeks_leader = True
            why: RinglogError | None = metadata.trouble(topic, number)
            if why is None or (refusal is None and not why.retriable):
                why = _no_leader(slot.partition)  # what is known may be old
            return error_from(missing) if missing else why
        if slot.asked_of == NO_LEADER:
            slot.seeks_leader = False  # there was none; now there is, and it is asked
        if not slot.topic_uuid:
            slot.topic_uuid = view.topic_uuid
        slot.note_leader(view.partitions[number].leader_epoch)
        return leader


def ends_pause(slot: Slot, now_ms: int, metadata: MetadataCache) -> bool:
    """Whether a slot need not wait: its time has come, or another broker leads by now."""
    if now_ms >= slot.not_before_ms:
        slot.hops = 0
        return True
    leader = metadata.leader(*slot.partition)
    if leader in {NO_LEADER, slot.asked_of} or slot.hops >= MAX_HOPS:
        return False
    slot.hops += 1
    return True


def _no_leader(partition: TopicPartition) -> RinglogError:
    return NotLeader(f"no leader of {partition} is known", hint="it is looked up again")
