"""How a promotion changes the lineage of a topic, and whether a site can store the result."""

from msgspec import structs

from ringlog.client.errors import MirrorConflict, reworded
from ringlog.client.protocol.mirror import LINEAGE_SETTING, Lineage, Promotion, as_setting
from ringlog.client.protocol.offset_gaps import MAX_TOTAL_GAP
from ringlog.client.protocol.promotions import missed_by_either, shortened
from ringlog.services.mirror.sites import SiteClient, Survey
from ringlog.services.mirror.topics import change

UNCHECKED_LENGTH = 1024
"""A lineage of up to this many characters is too short to be worth a request."""
GROWTH = 10
"""The check allows for end offsets that have one more digit by the time of the promotion."""


def promoted(lineage: Lineage, latest: Promotion) -> Lineage:
    """Return the lineage after a promotion, which replaces an interrupted one of its epoch."""
    earlier = [one for one in lineage.promotions if one.epoch != latest.epoch]
    return structs.replace(lineage, promotions=shortened([*earlier, latest]))


def follows_directly(new: Lineage, old: Lineage) -> bool:
    """Return True if `new` is `old` after exactly one promotion."""
    missed = missed_by_either(new.promotions, old.promotions)
    return new.origin == old.origin and bool(missed) and missed == [*new.promotions[-1:]]


def check_room(client: SiteClient, survey: Survey) -> None:
    """Raise an error unless a site can store its topics' lineages after the next promotion."""
    requests = []
    for topic, lineage in survey.mirrored():
        rows = (survey.partitions.get((topic.name, n)) for n in range(topic.partitions))
        ends = tuple(GROWTH * row.log_end if row else 0 for row in rows)
        latest = Promotion(survey.record.epoch + 1, ends, survey.cluster_id, gap=MAX_TOTAL_GAP)
        length = len(as_setting(promoted(lineage, latest)))
        if length > UNCHECKED_LENGTH:
            unchanged: dict[str, str | None] = {LINEAGE_SETTING: topic.config[LINEAGE_SETTING]}
            request = change(survey.record, topic, unchanged)
            requests.append(structs.replace(request, lineage_length=length))
    for name, error in client.change_topics(requests).items():
        about = (
            f"nothing was changed, because the site at {client.servers} could not store the "
            f"promotion of topic {name!r}"
        )
        raise error if isinstance(error, MirrorConflict) else reworded(error, about=about)
