"""Predicts from a user's ACLs which changes the brokers would refuse, so that none is offered.

The brokers still decide. `broker.security.rights` has the rules that this module follows.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from ringlog.broker.security.grants import denied_name, is_granted, may_use_transactional_id
from ringlog.broker.security.rule_set import RuleSet
from ringlog.client.protocol.access import Acl
from ringlog.client.protocol.owned_topics import Acls, apparent_owner, owner_of
from ringlog.registry.access import DEAD_LETTER_OPERATIONS, Operation, Resource, Rule
from ringlog.registry.model import is_internal_name
from ringlog.services.console.overview import Overview

_ON_TOPICS = {
    "send": [Operation.WRITE],
    "partitions": [Operation.ALTER],
    "settings": [Operation.ALTER],
    "delete": [Operation.DELETE],
    "redrive": [Operation.READ, Operation.WRITE],
    "resend": [Operation.READ, Operation.WRITE],
    "discard": [Operation.READ],
    "purge": [Operation.DELETE],
}
_Need = tuple[Operation, Resource, str]


class Rights(NamedTuple):
    """The rules of one user who is not built in."""

    rules: RuleSet
    overview: Overview

    @classmethod
    def of(cls, acls: Sequence[Acl], overview: Overview) -> Rights:
        """Convert the rules that a broker has listed."""
        rules = [msgspec.convert(msgspec.structs.astuple(one), Rule) for one in acls]
        return cls(RuleSet(rules), overview)

    def missing(self, segments: Sequence[str]) -> str:
        """Describe a right that the user lacks for the change at an address, or return ""."""
        if list(segments) == ["new-topic"]:
            names = (one.pattern for one in self.rules.rules)
            may_create = any(self._has(Operation.CREATE, Resource.TOPIC, name) for name in names)
            return "" if may_create else "create topics"
        lacked = (" ".join(need).rstrip() for need in self._needs(segments) if not self._has(*need))
        return next(lacked, "")

    def _needs(self, segments: Sequence[str]) -> Iterator[_Need]:
        match segments:
            case ["topics", topic, change]:
                yield from self._on_topic(change, topic)
            case ["dead-letters", topic, group, change]:
                is_own_right = change in DEAD_LETTER_OPERATIONS
                row_of_topic = self.overview.topics.get(topic)
                if change == "redrive" and row_of_topic and row_of_topic.is_compacted:
                    is_own_right = False  # a copy replaces its key's value for every reader
                if not (is_own_right and self._has(Operation(change), Resource.TOPIC, topic)):
                    yield from self._on_topic(change, topic)
                yield Operation.READ, Resource.GROUP, group
            case ["transactions", transactional_id]:
                yield Operation.WRITE, Resource.TRANSACTIONAL_ID, transactional_id
            case ["groups", group, "delete"]:
                yield Operation.DELETE, Resource.GROUP, group
            case ["groups", group, "pause" | "resume"]:
                yield Operation.ALTER, Resource.GROUP, group
            case ["groups", group, "reset"]:
                yield Operation.READ, Resource.GROUP, group
                row = self.overview.groups.get(group)
                rows = row.info.partitions if row else ()
                needs = [(Operation.READ, Resource.TOPIC, one.topic) for one in rows]
                if not any(self._has(*need) for need in needs):  # a reset takes one topic
                    yield from needs
            case _:
                pass

    def _on_topic(self, change: str, name: str) -> Iterator[_Need]:
        topics = self.overview.topics
        owner = owner_of(topics[name].info) if name in topics else apparent_owner(name)
        source = owner.topic if owner.kind.acls is Acls.OWNER else name
        if owner.kind.acls is Acls.OWNER_AND_GROUP:
            names = {row.info.topic_uuid.hex(): one for one, row in topics.items()}
            source = names.get(owner.uuid_hex, owner.topic)
            yield Operation.READ, Resource.GROUP, owner.group_id
        if not source or is_internal_name(name):
            yield Operation.ALTER, Resource.CLUSTER, ""
            return
        for operation in _ON_TOPICS.get(change, ()):
            yield operation, Resource.TOPIC, source
            if denied_name(self.rules, operation, Resource.TOPIC, name) is not None:
                yield operation, Resource.TOPIC, name

    def _has(self, operation: Operation, resource: Resource, name: str) -> bool:
        if resource is Resource.TRANSACTIONAL_ID:  # the rules of other users are not known here
            return may_use_transactional_id(self.rules, lambda _name: False, operation, name)
        return is_granted(self.rules, operation, resource, name)
