"""CreateAcls, DescribeAcls and DeleteAcls, on ringlog's rules.

`_entries_of` gives the Kafka ACLs that a rule equals. A rule is added or removed only if a request
covers exactly those, so nothing is granted or deleted that was not asked for. If a request has a
denial that must be refused, none of it is stored, because its other ACLs may count on that denial.
"""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import astuple

from ringlog.broker.kafka.admin.users import patch_user
from ringlog.broker.kafka.calls import DEFAULT_TIMEOUT_MS, Call, Handlers
from ringlog.broker.kafka.codec import MAX_ITEMS
from ringlog.broker.kafka.controller import CLUSTER_CODES, at_controller
from ringlog.broker.kafka.errors import Code, Outcome, Refused, attempt
from ringlog.broker.kafka.messages import access as kafka
from ringlog.broker.kafka.security.operations import KafkaOperation, kafka_operations
from ringlog.client.protocol import access as native
from ringlog.client.protocol.messages import Done
from ringlog.registry import access
from ringlog.registry.access import (
    KAFKA_OPERATIONS,
    OPERATIONS,
    AccessState,
    Operation,
    Resource,
    Rule,
)

ANY, MATCH, LITERAL, PREFIXED = 1, 2, 3, 4
DENY, ALLOW = 2, 3
RESOURCE_TYPES = {
    Resource.TOPIC: 2,
    Resource.GROUP: 3,
    Resource.CLUSTER: 4,
    Resource.TRANSACTIONAL_ID: 5,
}
CLUSTER_NAME = "kafka-cluster"

_TOGETHER = "on a topic, ringlog has one right for Alter and AlterConfigs; name both together"

Filter = kafka.DescribeAclsRequest | kafka.DeleteAclsFilter


class Entry(NamedTuple):
    """One Kafka ACL, with its fields in wire order."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


def _entries_of(rule: Rule) -> list[Entry]:
    is_prefix = rule.pattern.endswith("*") and rule.pattern != "*"
    name = rule.pattern[:-1] if is_prefix else rule.pattern or CLUSTER_NAME
    where = (RESOURCE_TYPES[rule.resource], name, PREFIXED if is_prefix else LITERAL)
    permission = ALLOW if rule.effect == "allow" else DENY
    return [
        Entry(*where, f"User:{rule.user}", "*", code, permission)
        for code in kafka_operations(rule.resource, rule.operation)
    ]


def _rule_for(entry: Entry) -> Rule:
    """Return the rule that has this entry. Raises Refused or BadAccessChange if there is none."""
    resource = next((r for r, code in RESOURCE_TYPES.items() if code == entry.resource_type), None)
    if resource is None:
        raise _inexpressible(
            "ringlog has ACLs only for topics, groups, transactional ids and the cluster"
        )
    operations = {
        int(code): operation
        for operation in map(Operation, OPERATIONS[resource] + KAFKA_OPERATIONS[resource])
        for code in kafka_operations(resource, operation)
    }
    if entry.operation not in operations:
        names = ", ".join(KafkaOperation(code).name.title().replace("_", "") for code in operations)
        raise _inexpressible(
            f"the operations on a {resource} are {names}; Describe includes DescribeConfigs"
        )
    if entry.host != "*":
        raise _inexpressible("ringlog's ACLs apply to all hosts, so the host must be *")
    kind, _, user = entry.principal.partition(":")
    if kind != "User" or user == "*":
        raise _inexpressible("the principal must be a single user, written as User:NAME")
    access.add_user(AccessState(), user, {})  # checks the name
    pattern = entry.resource_name + "*" * (entry.pattern_type == PREFIXED)
    rule = access.new_rule(
        user,
        "allow" if entry.permission_type == ALLOW else "deny",
        resource,
        "" if resource is Resource.CLUSTER else pattern,
        operations[entry.operation],
    )
    if entry not in _entries_of(rule):
        raise _inexpressible("it must allow or deny, for a literal name, a prefix or * alone")
    return rule


def _inexpressible(reason: str) -> Refused:
    return Refused(Code.INVALID_REQUEST, f"ringlog cannot express this ACL: {reason}")


def _matching(wanted: Filter, entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries that a filter selects, by the rules of KIP-290."""
    name, pattern_type = wanted.resource_name_filter, wanted.pattern_type_filter
    if min(wanted.resource_type_filter, pattern_type, wanted.operation, wanted.permission_type) < 1:
        raise Refused(Code.INVALID_REQUEST, "the filter has an unknown type or operation")

    def has_name(entry: Entry) -> bool:
        if name is None or pattern_type != MATCH:
            return name in {None, entry.resource_name}
        if entry.pattern_type == PREFIXED:
            return name.startswith(entry.resource_name)
        return entry.resource_name in {name, "*"}

    return [
        entry
        for entry in entries
        if wanted.resource_type_filter in {ANY, entry.resource_type}
        and pattern_type in {ANY, MATCH, entry.pattern_type}
        and wanted.principal_filter in {None, entry.principal}
        and wanted.host_filter in {None, entry.host}
        and wanted.operation in {ANY, entry.operation}
        and wanted.permission_type in {ANY, entry.permission_type}
        and has_name(entry)
    ]


def _require(call: Call, operation: Operation) -> None:
    call.require(operation, Resource.CLUSTER)
    if not call.gateway.context.config.broker_key:
        cause = (
            "this broker has no logins, so ACLs would have no effect; start it with --broker-key"
        )
        raise Refused(Code.SECURITY_DISABLED, cause)


async def _store(call: Call, *, add: Iterable[Rule] = (), remove: Iterable[Rule] = ()) -> None:
    added, removed = (
        [native.Acl(*map(str, astuple(rule))) for rule in sorted(set(rules))]
        for rules in (add, remove)
    )
    if added or removed:
        await at_controller(call, native.AlterAclsRequest(added, removed, DEFAULT_TIMEOUT_MS), Done)


async def describe_acls(
    request: kafka.DescribeAclsRequest, call: Call
) -> kafka.DescribeAclsResponse:
    """List the ACLs that match a filter."""
    found: dict[tuple[int, str, int], list[kafka.AclDescription]] = {}
    with attempt(CLUSTER_CODES) as outcome:
        _require(call, Operation.DESCRIBE)
        rules = call.gateway.context.registry.view().access.rules
        for entry in _matching(request, (one for rule in rules for one in _entries_of(rule))):
            found.setdefault(entry[:3], []).append(kafka.AclDescription(*entry[3:]))
    rows = [kafka.DescribeAclsResource(*where, acls) for where, acls in found.items()]
    return kafka.DescribeAclsResponse(0, outcome.code, outcome.message, rows)


async def create_acls(request: kafka.CreateAclsRequest, call: Call) -> kafka.CreateAclsResponse:
    """Add rules in one change. As in Kafka, they may come before their user's password."""
    entries = [Entry(*astuple(row)) for row in request.creations]
    refused: dict[Entry, Outcome] = {}
    with attempt(CLUSTER_CODES) as whole:
        _require(call, Operation.ALTER)
        rules, asked = [], set(entries)
        for entry in asked:
            await call.next_turn()
            with attempt(CLUSTER_CODES) as outcome:
                if not asked.issuperset(_entries_of(rule := _rule_for(entry))):
                    raise _inexpressible(_TOGETHER)
                rules.append(rule)
            if outcome.code:
                refused[entry] = outcome
        if any(entry.permission_type != ALLOW for entry in refused):
            raise Refused(Code.INVALID_REQUEST, "not stored, because a denial with it was refused")
        known = call.gateway.context.registry.view().access.users
        for user in sorted({rule.user for rule in rules} - known.keys()):
            await patch_user(call, user, [])
        await _store(call, add=rules)
    outcomes = (refused.get(entry, whole) for entry in entries)
    rows = [kafka.AclCreationResult(one.code, one.message) for one in outcomes]
    return kafka.CreateAclsResponse(results=rows)


async def delete_acls(request: kafka.DeleteAclsRequest, call: Call) -> kafka.DeleteAclsResponse:
    """Remove the rules that match any filter, in one change."""
    matches: list[list[Entry]] = []
    count = 0
    with attempt(CLUSTER_CODES) as outcome:
        _require(call, Operation.ALTER)
        # This broker may not know the newest rules yet.
        stored = await at_controller(
            call.as_broker(), native.DescribeAccessRequest(), native.DescribeAccessResponse
        )
        rules = (access.new_rule(*astuple(acl)) for acl in stored.acls)
        rule_of = {entry: rule for rule in rules for entry in _entries_of(rule)}
        for wanted in request.filters:
            await call.next_turn()
            matches.append(_matching(wanted, rule_of))
            if (count := count + len(matches[-1])) > MAX_ITEMS:
                raise Refused(Code.INVALID_REQUEST, f"the filters match over {MAX_ITEMS} ACLs")
        matched = set().union(*matches)
        if not all(matched.issuperset(_entries_of(rule_of[entry])) for entry in matched):
            raise Refused(Code.INVALID_REQUEST, f"nothing was deleted: {_TOGETHER}")
        await _store(call, remove=map(rule_of.__getitem__, matched))
    rows = [
        kafka.DeleteAclsFilterResult(
            outcome.code,
            outcome.message,
            [kafka.DeleteAclsMatchingAcl(Code.NONE, None, *entry) for entry in entries],
        )
        for entries in ([[]] * len(request.filters) if outcome.code else matches)
    ]
    return kafka.DeleteAclsResponse(filter_results=rows)


HANDLERS: Handlers = {
    kafka.DescribeAclsRequest: describe_acls,
    kafka.CreateAclsRequest: create_acls,
    kafka.DeleteAclsRequest: delete_acls,
}
