"""Decides what a stored user may do, given the ACLs and the topics. This module does no I/O.

- Everything is denied unless a rule allows it, and a `deny` rule overrides any `allow` rule.
- `client.protocol.owned_topics` says whose rules apply to each kind of topic.
- An operation on a dead-letter topic needs the same right on its source topic, and the right to
  read (or, to describe it, describe) its group. That also holds after the source was deleted. If
  the source's name is unknown, the operation needs the right to alter the cluster.
- A renamed copy follows its name, and also needs the right to read the original. So do the topics
  that it owns.
- The group that tracks a redrive follows the group whose dead letters it redrives.
- Internal topics need the right to alter the cluster, except that everyone may describe `__groups`
  to find a coordinator.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import msgspec

from ringlog.broker.security.grants import denied_name, is_granted, may_use_transactional_id
from ringlog.broker.security.rule_set import NameTest, RuleSet, any_pattern
from ringlog.client.admin.dead_letter_topic import (
    REDRIVE_KEPT_LENGTH,
    REDRIVE_SUFFIX,
    redrive_group_of,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.mirror import SITE_SETTING, SITE_TOPIC, Site
from ringlog.client.protocol.owned_topics import (
    COPIED_DEAD_LETTERS,
    COPIED_FROM,
    COPY_GUARDS,
    DEAD_LETTER_OF,
    DEAD_LETTERS,
    SCHEMAS,
    Acls,
    Owner,
    Topic,
    apparent_owner,
    is_plain_name,
    owner_of,
)
from ringlog.registry.access import (
    Operation,
    Resource,
    Rule,
)
from ringlog.registry.model import is_internal_name
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH


class Need(NamedTuple):
    """A right that a request needs."""

    operation: Operation
    resource: Resource
    name: str = ""


class AccessRules:
    """The rules of all users. Their indexes outlive a change of the topics."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self._all = rules
        by_user = defaultdict(list)
        for rule in rules:
            by_user[rule.user].append(rule)
        self._by_user = {user: RuleSet(own) for user, own in by_user.items()}

    def of(self, user: str) -> RuleSet:
        """Return one user's rules."""
        return self._by_user.get(user) or RuleSet(())

    @cached_property
    def is_given_id(self) -> NameTest:
        """The test of whether someone may write a transactional id by its name or prefix."""
        writing = (r for r in self._all if r.covers(Operation.WRITE, Resource.TRANSACTIONAL_ID))
        return any_pattern(r.pattern for r in writing if r.effect == "allow" and r.pattern != "*")


def _is_copy(topic: Topic) -> bool:
    return any(map(topic.config.get, COPY_GUARDS))


class Rights:
    """The rights under one state of the rules and the topics."""

    def __init__(self, rules: AccessRules, topics: Mapping[str, Topic]) -> None:
        self._rules = rules
        self._topics = topics

    @cached_property
    def _names_by_uuid(self) -> dict[str, str]:
        return {topic.topic_uuid.hex(): name for name, topic in self._topics.items()}

    def topic_filter(self, user: str, operation: Operation) -> NameTest:
        """Return a quick equivalent of `missing`, to read or describe each topic of a listing."""
        rules, topics = self._rules.of(user), self._topics
        is_allowed = rules.matcher("allow", operation, Resource.TOPIC)
        is_denied = rules.matcher("deny", operation, Resource.TOPIC)
        is_group_allowed = rules.matcher("allow", operation, Resource.GROUP)
        is_group_denied = rules.matcher("deny", operation, Resource.GROUP)

        def has_right(name: str) -> bool:
            topic = topics.get(name)
            if topic and is_plain_name(name) and not _is_copy(topic):
                if DEAD_LETTER_OF not in topic.config:
                    return is_allowed(name) and not is_denied(name)
                uuid_hex, _, group_id = topic.config[DEAD_LETTER_OF].partition(":")
                source = self._names_by_uuid.get(uuid_hex)
                if source and is_plain_name(source) and not _is_copy(topics[source]):
                    if not (is_group_allowed(group_id) and is_allowed(source)):
                        return False
                    return not (is_denied(name) or is_denied(source) or is_group_denied(group_id))
            return self.missing(user, Need(operation, Resource.TOPIC, name)) is None

        return has_right

    def denial(self, user: str, need: Need) -> Rule | None:
        """Return a rule that denies the user this right, if there is one."""
        own = self._rules.of(user)
        if (name := denied_name(own, *need)) is None:
            return None
        denying = (rule for rule in own.rules if rule.effect == "deny")
        return next(rule for rule in denying if rule.applies(need.operation, need.resource, name))

    def _is_mirror(self, user: str) -> bool:
        """Return True for a mirror's user, as long as it could grant itself any right."""
        if (topic := self._topics.get(SITE_TOPIC)) is None:
            return False
        if user not in msgspec.json.decode(topic.config[SITE_SETTING], type=Site).mirror_users:
            return False
        return self.missing(user, Need(Operation.ALTER, Resource.CLUSTER)) is None

    def missing(self, user: str, need: Need) -> Need | None:
        """Return the right that the user lacks for `need`, or None if it has them all."""
        return self._missing_by_name(user, need) or self._missing_for_copy(user, need)

    def _missing_by_name(self, user: str, need: Need) -> Need | None:
        operation, resource, name = need
        if resource is Resource.TOPIC and is_internal_name(name):
            if name == GROUPS_TOPIC and operation is Operation.DESCRIBE:
                return None
            return self.missing(user, Need(Operation.ALTER, Resource.CLUSTER))
        if self._is_denied(user, need):
            return need
        if resource is Resource.TOPIC:
            topic = self._topics.get(name)
            owner = apparent_owner(name) if topic is None else owner_of(topic)
            if owner.kind is SCHEMAS and self._is_mirror(user):
                return None  # it copies the schemas with any topic
            if owner.kind.acls is Acls.OWNER_AND_GROUP:
                return self._missing_for_dead_letters(user, need, owner)
            # A request can repeat the suffix in a name of any length, so bound the recursion.
            if owner.kind.acls is Acls.OWNER and apparent_owner(owner.topic).kind is not owner.kind:
                return self._missing_by_name(user, need._replace(name=owner.topic))
        if resource is Resource.GROUP and name.endswith(REDRIVE_SUFFIX):
            return self._missing_for_redrives(user, need)
        if resource is Resource.TRANSACTIONAL_ID:
            own = self._rules.of(user)
            is_allowed = may_use_transactional_id(own, self._rules.is_given_id, operation, name)
        else:
            is_allowed = self._is_allowed(user, need)
        return None if is_allowed else need

    def _missing_for_copy(self, user: str, asked: Need) -> Need | None:
        """For a renamed copy, return the right that reading the original would lack."""
        operation = asked.operation
        topic = self._topics.get(asked.name) if asked.resource is Resource.TOPIC else None
        if topic is None or operation in {Operation.DESCRIBE, Operation.CREATE}:
            return None
        owner = owner_of(topic)
        owning = self._names_by_uuid.get(owner.uuid_hex) if owner.uuid_hex else owner.topic
        copies = [one for one in (topic, self._topics.get(owning or "")) if one and _is_copy(one)]
        if not copies:
            return None
        # Altering the topic could remove the setting. An administrator could grant itself anything.
        is_admin = self.missing(user, Need(Operation.ALTER, Resource.CLUSTER)) is None
        if is_admin and operation is not Operation.READ:
            return None
        return next(filter(None, (self._missing_for_original(user, one) for one in copies)), None)

    def _missing_for_original(self, user: str, copy: Topic) -> Need | None:
        # A copy of a copy lists all earlier names, so there is no chain to follow, and no cycle.
        for name in filter(None, copy.config.get(COPIED_FROM, "").split(",")):
            if missing := self._missing_by_name(user, Need(Operation.READ, Resource.TOPIC, name)):
                return missing
        if not (original := copy.config.get(COPIED_DEAD_LETTERS)):
            return None
        name, source, group_id = original.split(":")
        need = Need(Operation.READ, Resource.TOPIC, name)
        if self._is_denied(user, need):
            return need
        owner = Owner(DEAD_LETTERS, topic=source, group_id=group_id)
        return self._missing_for_dead_letters(user, need, owner)

    def _missing_for_redrives(self, user: str, need: Need) -> Need | None:
        """Follow the redriven group. A long id is cut and hashed, so look for it in the rules."""
        patterns = [
            one.pattern for one in self._rules.of(user).rules if one.resource is need.resource
        ]
        ids = [one for one in patterns if redrive_group_of(one) == need.name]
        ids.append(need.name.removesuffix(REDRIVE_SUFFIX))
        # A prefix that reaches into the part that was cut cannot be checked, so it can only deny.
        kept = need.name[:REDRIVE_KEPT_LENGTH] if len(need.name) == MAX_TOPIC_NAME_LENGTH else None
        prefixes = [p[:-1] for p in patterns if p[-1] == "*" and p[:REDRIVE_KEPT_LENGTH] == kept]
        for name in ids + prefixes:
            if self._is_denied(user, redriven := need._replace(name=name)):
                return redriven
        if any(self._is_allowed(user, need._replace(name=name)) for name in (need.name, *ids)):
            return None
        return need._replace(name=ids[0])

    def _missing_for_dead_letters(self, user: str, need: Need, owner: Owner) -> Need | None:
        source = self._names_by_uuid.get(owner.uuid_hex, owner.topic)
        if not source:
            return self.missing(user, Need(Operation.ALTER, Resource.CLUSTER))
        on_group = need.operation if need.operation is Operation.DESCRIBE else Operation.READ
        needs = [need._replace(name=source), Need(on_group, Resource.GROUP, owner.group_id)]
        if need.operation is Operation.CREATE:
            # A group that names its dead-letter topic asks to create it at every join.
            needs[:1] = [need, Need(Operation.READ, Resource.TOPIC, source)]
        return next((one for one in needs if not self._is_allowed(user, one)), None)

    def _is_allowed(self, user: str, need: Need) -> bool:
        return is_granted(self._rules.of(user), *need)

    def _is_denied(self, user: str, need: Need) -> bool:
        return denied_name(self._rules.of(user), *need) is not None
