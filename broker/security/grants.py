"""Decides whether one user's rules grant a right on a name. The console uses it too."""

from ringlog.broker.security.rule_set import NameTest, RuleSet
from ringlog.client.protocol.owned_topics import CHUNKS, SCHEMAS_TOPIC, Acls, apparent_owner
from ringlog.client.protocol.transactions import group_of_id
from ringlog.registry.access import Operation, Resource


def is_granted(rules: RuleSet, operation: Operation, resource: Resource, name: str) -> bool:
    """Return True if a rule allows the operation, and none denies it.

    For a topic that has only its owner's ACLs, the caller must ask about the owner instead.
    """
    if denied_name(rules, operation, resource, name) is not None:
        return False
    is_allowed = rules.matcher("allow", operation, resource)(name)
    if resource is not Resource.TOPIC:
        return is_allowed
    owner = apparent_owner(name)
    if owner.kind.acls is Acls.OWN_OR_OWNER and not is_allowed:
        return rules.allows(operation, resource, owner.topic)
    if owner.kind.acls is Acls.OWN_WITH_LIMITED_WILDCARDS and is_allowed:
        is_named = any(
            one.pattern == name and one.covers(operation, resource) for one in rules.rules
        )
        return is_named or _wildcard_covers_schemas(rules, operation, name)
    return is_allowed


def denied_name(rules: RuleSet, operation: Operation, resource: Resource, name: str) -> str | None:
    """Return the name, or that of its owner, if a rule denies the operation on it."""
    names = [name]
    if resource is Resource.TOPIC:
        owner = apparent_owner(name)
        # A consumer that must not write to a topic still stores the chunks of its dead letters.
        is_exempt = owner.kind is CHUNKS and operation in {Operation.CREATE, Operation.WRITE}
        if owner.kind.acls is Acls.OWN_OR_OWNER and not is_exempt:
            names.append(owner.topic)
    return next(filter(rules.matcher("deny", operation, resource), names), None)


def may_use_transactional_id(
    own: RuleSet, is_given: NameTest, operation: Operation, name: str
) -> bool:
    """Return True if a user with the rules `own` may write or describe a transactional id.

    ACLs stored at feature level 3 have no rules for these ids, and grant an id by the right to read
    the group of the same name. That right therefore counts, with two exceptions: for a
    user who may write nothing, and for an id that a rule has given to someone by name or prefix.
    The ids of a group's `output` count as having the group's name.
    """
    need = (operation, Resource.TRANSACTIONAL_ID, name)
    if own.matcher("allow", *need[:2])(name) or own.matcher("deny", *need[:2])(name):
        return is_granted(own, *need)
    group = group_of_id(name)
    if operation is Operation.DESCRIBE:
        return is_granted(own, Operation.DESCRIBE, Resource.GROUP, group)
    if is_given(name):
        return False
    # A pattern stands for the names that it matches: a denial covers it only if it covers them all.
    patterns = (rule.pattern for rule in own.rules if rule.resource is Resource.TOPIC)
    may_write = any(is_granted(own, Operation.WRITE, Resource.TOPIC, one) for one in patterns)
    is_administrator = is_granted(own, Operation.ALTER, Resource.CLUSTER, "")
    return (may_write or is_administrator) and is_granted(
        own, Operation.READ, Resource.GROUP, group
    )


def _wildcard_covers_schemas(rules: RuleSet, operation: Operation, name: str) -> bool:
    """Return True if a wildcard rule counts for the schema registry's topic.

    That topic has the schemas of all subjects, while the registry shows a user only those of the
    topics that the user may describe. Wildcards cannot simply be ignored, because a registry or a
    mirror may have its own rights from one.
    """
    if rules.allows(Operation.ALTER, Resource.CLUSTER, ""):
        return True  # this user can grant itself any right
    if operation in {Operation.DELETE, Operation.ALTER}:
        return False  # a short retention deletes the schemas too
    if operation is Operation.REDRIVE:
        return False  # the registry would apply the copy of an old change
    if any(
        rule.pattern.startswith(SCHEMAS_TOPIC) and rule.applies(operation, Resource.TOPIC, name)
        for rule in rules.rules
    ):
        return True  # this prefix matches only schemas, so it was meant for them
    on_topics = [rule for rule in rules.rules if rule.resource is Resource.TOPIC]
    hiding = {Operation.DESCRIBE, Operation.ALL}
    if any(rule.effect == "deny" and rule.operation in hiding for rule in on_topics):
        return False
    sees_all_subjects = any(rule.effect == "allow" and rule.pattern == "*" for rule in on_topics)
    can_run_registry = all(
        rules.allows(needed, Resource.TOPIC, name) for needed in (Operation.READ, Operation.WRITE)
    )
    if operation is Operation.WRITE:
        return can_run_registry  # a record in this topic can delete or replace any schema
    return sees_all_subjects or can_run_registry
