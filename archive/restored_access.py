"""Adds the users and ACLs of a checkpoint to the target of a restore.

The stage mark of an interrupted restore may say that it has *held back* the rules that allow
reading only closed topics or their groups. A run that continues it adds them as those topics open.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from msgspec.structs import astuple, replace

from ringlog.archive.target import TIMEOUT_MS, Target
from ringlog.client.errors import UserExists
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol import access as a
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.registry.access import AccessState, Operation, Resource, Rule, User

Waiting = Mapping[Resource, tuple[set[str], set[str]]]
"""For topics and for groups, the names that must wait, and those that are ready."""


def not_revoked(then: AccessState, now: AccessState, warn: Callable[[str], None]) -> AccessState:
    """Return the users, keys and rights of `then` that `now` still has, and the denials of both.

    Nothing is taken from `now` that would open more, because the reason to go back in time may be
    that an intruder has added users.
    """
    users = {
        name: _with_valid_logins(user, now.users[name])
        for name, user in then.users.items()
        if name in now.users
    }
    allowed = {rule for rule in now.rules if rule.effect == "allow"}
    rules = {rule for rule in (*then.rules, *now.rules) if rule.effect == "deny"}
    rules |= allowed.intersection(then.rules)
    losses = {
        "are not restored, because they were removed later": then.users.keys() - users.keys(),
        "lack a key or password that was replaced later": {
            name for name, user in users.items() if user != then.users[name]
        },
        "lack a right that was revoked later": {
            rule.user for rule in then.rules if rule not in rules and rule.user in users
        },
    }
    for what, names in losses.items():
        if names:
            warn(f"these users {what}: {', '.join(sorted(names))}")
    return AccessState(users, tuple(sorted(rule for rule in rules if rule.user in users)))


def _with_valid_logins(then: User, now: User) -> User:
    return replace(
        then,
        public_keys=tuple(key for key in then.public_keys if key in now.public_keys),
        scram=tuple(one for one in then.scram if one in now.scram),
    )


class RestoredAccess:
    """The users and ACLs of one run."""

    def __init__(
        self, access: AccessState, target: Target, on_problem: Callable[[str], None]
    ) -> None:
        self._access = access
        self._target = target
        self._on_problem = on_problem
        self._rules_to_add: list[Rule] | None = None
        """None until the users have been added."""

    def add_denials(self) -> None:
        """Give the users that the target has already their denials, before there are records."""
        access = self._access
        denials = [rule for rule in access.rules if rule.effect == "deny"]
        if denials:
            present = access.users.keys() & {one.name for one in self._target.admin.list_users()}
            same = set(filter(self._add_user, present))
            self._add_rules([rule for rule in denials if rule.user in same])

    def add_users(self, waiting: Waiting) -> None:
        """Add the users with their ACLs, except for those that are held back."""
        if self._rules_to_add is None:
            self._rules_to_add = self._rules_of_users(self._access.users)
        elif self._rules_to_add:  # a user may have been removed since the last stage
            present = {one.name for one in self._target.admin.list_users()}
            self._rules_to_add = [rule for rule in self._rules_to_add if rule.user in present]
        held = _held_back(self._rules_to_add, waiting)
        self._add_rules([rule for rule in self._rules_to_add if rule not in held])
        self._rules_to_add = held

    def _rules_of_users(self, names: Collection[str]) -> list[Rule]:
        """Add users, and return their rules. One that differs on the target is left as it is."""
        added = set(filter(self._add_user, names))
        for name in names:
            if name not in added:
                self._on_problem(
                    f"user {name!r} differs on the target, and keeps its keys and ACLs there"
                )
        rules = (rule for rule in self._access.rules if rule.user in added)
        # The denials come first, so that no user ever has more rights than it had.
        return sorted(rules, key=lambda rule: rule.effect == "allow")

    def resume(self, waiting: Waiting, warn: Callable[[str], None]) -> None:
        """Find what the interrupted run has yet to add. Any other missing rule was revoked."""
        users = self._access.users.keys()
        present = {one.name for one in self._target.admin.list_users()} if users else set()
        for name in sorted(users - present):
            warn(f"user {name!r} was removed after it was restored, and is not added again")
        self._rules_to_add = _held_back(self._rules_of_users(sorted(users & present)), waiting)

    def _add_user(self, name: str) -> bool:
        """Return False if the target has another user of this name."""
        user = self._access.users[name]
        scram = [a.ScramVerifier(*astuple(one)) for one in user.scram]
        body = a.AlterUserRequest(name, create=True, timeout_ms=TIMEOUT_MS, quota=user.quota)
        body.public_keys, body.scram = list(user.public_keys), scram
        try:
            self._target.call(AT_CONTROLLER, body).expect(m.Done)
        except UserExists:
            return False
        return True

    def _add_rules(self, rules: Sequence[Rule]) -> None:
        acls = [a.Acl(*map(str, astuple(rule))) for rule in rules]
        for part in chunk_slices(acls) if acls else ():
            change = a.AlterAclsRequest(acls[part], [], TIMEOUT_MS)
            self._target.call(AT_CONTROLLER, change).expect(m.Done)


def _held_back(rules: Sequence[Rule], waiting: Waiting) -> list[Rule]:
    def must_wait(rule: Rule) -> bool:
        closed, ready = waiting.get(rule.resource, ((), ()))
        allows = partial(rule.applies, Operation.READ, rule.resource)
        return any(map(allows, closed)) and not any(map(allows, ready))

    return [rule for rule in rules if rule.effect == "allow" and must_wait(rule)]
