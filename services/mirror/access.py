"""Compares the users, ACLs and quotas of two sites, and copies them if the pair asks for that.

The users that mirrors connect as are left out, because each site may know them by another key.
Only the removal of such a user is copied, once this mirror no longer connects as it.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial

import msgspec
from msgspec.structs import astuple

from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER
from ringlog.client.protocol.access import (
    Acl,
    DescribeAccessRequest,
    DescribeAccessResponse,
    UserInfo,
)
from ringlog.client.protocol.messages import Done
from ringlog.client.protocol.mirror import (
    ExportAccessRequest,
    ExportAccessResponse,
    ImportAccessRequest,
    deletion_mark,
)
from ringlog.registry.access import AccessState
from ringlog.services.mirror.differences import Difference, Sites
from ringlog.services.mirror.sites import (
    CHANGE_TIMEOUT_MS,
    SURVEY_TIMEOUT_MS,
    MirrorRefused,
    SiteClient,
)


def describe_access(site: SiteClient) -> DescribeAccessResponse:
    """Return a site's users and ACLs, and the user that `site` connects as."""
    response = site.client.call(ANY_BROKER, DescribeAccessRequest(), timeout_ms=SURVEY_TIMEOUT_MS)
    return response.expect(DescribeAccessResponse)


def access_to_copy(sites: Sites) -> Iterator[Difference]:
    """Find the users and ACLs to add or change, and those that were removed on the primary."""
    if not (sites.here.record.copies_access and sites.there.record.copies_access):
        return
    callers = [describe_access(site).caller for site in (sites.source, sites.target)]
    if any(callers) and not all(callers):
        # Anyone could add a user at the open site, or read the password verifiers there.
        yield Difference("lasting", "users and ACLs are not copied until both sites require keys")
        return
    ours, theirs = _export(sites.source), _export(sites.target)
    local = set(sites.here.record.mirror_users)
    former = (local & theirs.users.keys()) - ours.users.keys() - {*callers}
    gone = sites.deleted([deletion_mark("user", name) for name in former])
    local -= {name for name in former if deletion_mark("user", name) in gone}
    users = {name: user for name, user in ours.users.items() if name not in local}
    rules = {rule for rule in ours.rules if rule.user not in local}
    extra_users = {deletion_mark("user", one): one for one in theirs.users.keys() - users.keys()}
    extra_rules = {deletion_mark("acl", *astuple(one)): one for one in {*theirs.rules} - rules}
    deleted = sites.deleted([*extra_users, *extra_rules])
    for mark, name in extra_users.items():
        if name in local or mark not in deleted:
            users[name] = theirs.users[name]
    for mark, rule in extra_rules.items():
        if rule.user in local or (rule.user in users and mark not in deleted):
            rules.add(rule)
    wanted = AccessState(users, tuple(sorted(rules)), theirs.version)
    if wanted != theirs:
        text = "the users, ACLs or quotas have changed on the primary"
        yield Difference("due", text, partial(_import, sites, wanted))


def _export(site: SiteClient) -> AccessState:
    response = site.client.call(ANY_BROKER, ExportAccessRequest(), timeout_ms=SURVEY_TIMEOUT_MS)
    state = msgspec.json.decode(response.expect(ExportAccessResponse).state, type=AccessState)
    if state.error:
        raise MirrorRefused(f"at {site.servers}, {state.error}")
    return state


def _import(sites: Sites, state: AccessState) -> None:
    encoded = msgspec.json.encode(state)
    request = ImportAccessRequest(sites.there.record.version, encoded, CHANGE_TIMEOUT_MS)
    sites.target.client.call(AT_CONTROLLER, request, timeout_ms=CHANGE_TIMEOUT_MS).expect(Done)


def access_differences(sites: Sites) -> Iterator[Difference]:
    """Find what a user may do with the mirrored topics at one site, but not at the other."""
    ours, theirs = describe_access(sites.source), describe_access(sites.target)
    if not (ours.caller and theirs.caller):
        if ours.caller or theirs.caller:
            site = "primary" if ours.caller else "standby"
            yield Difference("lasting", f"only the {site} requires keys")
        return
    record = sites.here.record
    names = {topic.name for survey in (sites.here, sites.there) for topic, _ in survey.mirrored()}

    def is_relevant(rule: Acl) -> bool:
        if rule.resource != "topic" or (record.topics == ".*" and rule.pattern.endswith("*")):
            return True
        is_selected = re.fullmatch(record.topics, rule.pattern.rstrip("*"))
        return bool(is_selected) or any(_matches(rule.pattern, name) for name in names)

    here, there = (_by_user(filter(is_relevant, found.acls)) for found in (ours, theirs))
    users, copies = ({one.name: one for one in found.users} for found in (ours, theirs))
    for name in sorted({*here, *there} - {*record.mirror_users}):
        user, copy = users.get(name), copies.get(name)
        lacks, gains = _lost(here[name], there[name]), _lost(there[name], here[name])
        if user and copy:
            lacks, gains = lacks + _lost_logins(user, copy), gains + _lost_logins(copy, user)
        if user and lacks:
            yield Difference("rights", f"on the standby, user {name!r} lacks {', '.join(lacks)}")
        if copy and gains:
            yield Difference(
                "lasting", f"only on the standby, user {name!r} has {', '.join(gains)}"
            )
        if user and copy and user.quota != copy.quota:
            yield Difference("lasting", f"user {name!r} has another quota on the standby")


def _by_user(rules: Iterable[Acl]) -> defaultdict[str, list[Acl]]:
    found = defaultdict(list)
    for rule in rules:
        found[rule.user].append(rule)
    return found


def _lost_logins(before: UserInfo, after: UserInfo) -> list[str]:
    keys = [f"the key {key}" for key in before.public_keys if key not in after.public_keys]
    return [*keys, "a password"] if {*before.scram_mechanisms} - {*after.scram_mechanisms} else keys


def _lost(before: list[Acl], after: list[Acl]) -> list[str]:
    """Describe the rights that a user loses if the rules `after` replace those `before`."""
    lost = [one for one in before if one.effect == "allow" and not _is_covered(one, after)]
    lost += [one for one in after if one.effect == "deny" and not _is_covered(one, before)]
    return [f"{one.operation} on {one.resource} {one.pattern}".rstrip() for one in lost]


def _is_covered(rule: Acl, others: list[Acl]) -> bool:
    is_implied = (rule.effect, rule.operation) == ("allow", "describe")
    return any(
        (other.effect, other.resource) == (rule.effect, rule.resource)
        and (is_implied or other.operation in {rule.operation, "all"})
        and _matches(other.pattern, rule.pattern)
        for other in others
    )


def _matches(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern
