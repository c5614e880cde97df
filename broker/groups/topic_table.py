"""The table of topics that all of a broker's groups share."""

from functools import cached_property

from ringlog.broker.groups.state.assignors import Topics, TopicShape


class TopicTable(dict[str, TopicShape]):
    """The topics at one time, by name. It is never changed, so a group can keep it uncopied."""

    @classmethod
    def of(cls, topics: Topics) -> TopicTable:
        """Return `topics` if it is a table, and otherwise a table with its present contents."""
        return topics if isinstance(topics, cls) else cls(topics)

    @cached_property
    def names(self) -> dict[bytes, str]:
        """The names of the topics, by UUID."""
        return {shape.topic_uuid: name for name, shape in self.items()}
