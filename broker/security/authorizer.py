"""Decides which user a key belongs to, and what a user may do.

- Everything is denied unless a rule allows it, and a `deny` rule overrides any `allow` rule.
- The built-in users, whose keys are in the broker's key file, may do everything. Only they are
  served while the stored users and ACLs cannot be read.
- `client.protocol.owned_topics` says whose rules apply to each kind of topic.
- An operation on a dead-letter topic needs the same right on its source topic, and the right to
  read (or, to describe it, describe) its group. That also holds after the source was deleted. If
  the source's name is unknown, the operation needs the right to alter the cluster.
- The group that tracks a redrive follows the group whose dead letters it redrives.
- Internal topics need the right to alter the cluster, except that everyone may describe `__groups`
  to find a coordinator.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from ringlog.broker.runtime.audit import AuditLog
from ringlog.broker.security.grants import denial, is_granted, may_use_transactional_id
from ringlog.broker.security.keys import KEY_CHARACTERS, KeyRing
from ringlog.client.admin.dead_letter_topic import (
    REDRIVE_KEPT_LENGTH,
    REDRIVE_SUFFIX,
    redrive_group_of,
)
from ringlog.client.errors import NotAuthorized
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.mirror import SITE_SETTING, SITE_TOPIC, Site
from ringlog.client.protocol.owned_topics import SCHEMAS, Acls, Owner, apparent_owner, owner_of
from ringlog.registry.access import (
    SUPERUSERS,
    UNREADABLE_HINT,
    Operation,
    Resource,
    Rule,
    User,
)
from ringlog.registry.model import RegistryState, is_internal_name
from ringlog.storage.shell import shell_command
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

MAX_CACHED = 50_000


class Need(NamedTuple):
    """A right that a request needs."""

    operation: Operation
    resource: Resource
    name: str = ""


class Authorizer:
    """Answers questions about users and rights from the latest registry view. Reactor thread only.

    Only a broker that requires keys has one.
    """

    def __init__(
        self,
        keys: KeyRing,
        view: Callable[[], RegistryState],
        audit: AuditLog,
        *,
        auto_create: bool,
    ) -> None:
        self.audit = audit
        self.auto_create = auto_create
        """Whether asking for the metadata of a missing topic creates it."""
        self._keys = keys
        self._view = view
        self._state = RegistryState()
        self._names: dict[str, str] = {}
        """The owner of each public key."""
        self._rules: dict[str, list[Rule]] = {}
        self._allowed: set[tuple[str, Operation, Resource, str]] = set()
        self._subscribers: list[tuple[Callable[[], None], bool]] = []
        self._announced = (self.state().access, keys.credentials)
        self._accepted = self._accepted_keys()

    def state(self) -> RegistryState:
        """Return the latest registry view, which all answers are based on."""
        state = self._view()
        if state is not self._state:
            access = state.access
            self._state, self._rules = state, defaultdict(list)
            self._names = {key: u.name for u in access.users.values() for key in u.public_keys}
            for rule in access.rules:
                self._rules[rule.user].append(rule)
            self._allowed.clear()
        return state

    def subscribe(self, on_change: Callable[[], None], *, only_revocations: bool = False) -> None:
        """Register a callback to run after the users, the ACLs or the trusted keys change.

        With `only_revocations`, it runs only when a public key is no longer accepted.
        """
        self._subscribers.append((on_change, only_revocations))

    def on_change(self) -> None:
        """Notify the subscribers if the registry or the key file has changed who may do what."""
        current = (self.state().access, self._keys.credentials)
        if current != self._announced:
            self._announced = current
            before, self._accepted = self._accepted, self._accepted_keys()
            for on_change, only_revocations in self._subscribers:
                if not only_revocations or before - self._accepted:
                    on_change()

    def _accepted_keys(self) -> set[str]:
        own = self._keys.credentials
        return set(filter(self.name_of, [*self._names, *own.broker_keys, *own.admin_keys]))

    def name_of(self, public_key: str) -> str | None:
        """Return the name of the user that has this key, or None if it is not accepted."""
        if name := self._keys.superuser(public_key):
            return name
        name = None if self.state().access.error else self._names.get(public_key)
        return None if name in SUPERUSERS else name

    def name_of_sender(self, sender: bytes) -> str | None:
        """Return the user of a native connection, or None if its key is no longer accepted."""
        return self.name_of(sender[-KEY_CHARACTERS:].decode("latin-1"))

    def user(self, name: str) -> User | None:
        """Return a stored user, or None if there is none or the users cannot be read."""
        access = self.state().access
        return None if access.error or name in SUPERUSERS else access.users.get(name)

    def allows(self, user: str, operation: Operation, resource: Resource, name: str = "") -> bool:
        """Return True if the user may perform the operation on the named resource."""
        if user in SUPERUSERS:
            return True
        self.state()
        question = (user, operation, resource, name)
        if question in self._allowed:
            return True
        if self.user(user) is None or self._missing(user, Need(operation, resource, name)):
            return False
        if len(self._allowed) >= MAX_CACHED:
            self._allowed.clear()
        if len(name) <= MAX_TOPIC_NAME_LENGTH:
            self._allowed.add(question)
        return True

    def require(self, user: str, operation: Operation, resource: Resource, name: str = "") -> None:
        """Raise NotAuthorized unless the user may perform the operation. See `refusal`."""
        if not self.allows(user, operation, resource, name):
            raise self.refusal(user, Need(operation, resource, name))

    def member_refusal(
        self, sender: bytes, group_id: str, topics: Iterable[str]
    ) -> NotAuthorized | None:
        """Return why a native connection's user may no longer consume in a group, or None."""
        user, existing = self.name_of_sender(sender), self.state().topics
        if user is None:
            return None  # the connection is being closed, so the member's session will expire
        needs = [Need(Operation.READ, Resource.GROUP, group_id)]
        needs += [Need(Operation.READ, Resource.TOPIC, name) for name in topics if name in existing]
        return next((self.refusal(user, one) for one in needs if not self.allows(user, *one)), None)

    def refusal(self, user: str, need: Need, *, suggest: str = "") -> NotAuthorized:
        """Audit a refused operation, and return the error with the command that would allow it.

        `suggest` replaces the operations that the command would allow.
        """
        need = need._replace(name=need.name[:MAX_TOPIC_NAME_LENGTH])
        self.audit.denied(user, need.operation, f"{need.resource} {need.name}".rstrip())
        cause = f"user {user!r} may not {_describe(need)}"
        if why := self.state().access.error:
            return NotAuthorized(f"{cause}: the ACLs cannot be read: {why}", hint=UNREADABLE_HINT)
        if self.user(user) is None:
            return NotAuthorized(f"{cause}: the user was removed", hint="see ringlog user list")
        missing = self._missing(user, need) or need
        if missing != need:
            cause += f", which needs the right to {_describe(missing)}"
        if (rule := self._denial(user, missing)) is not None:
            denied = Need(rule.operation, rule.resource, rule.pattern)
            lead = "" if denied == missing else "deny what must stay denied separately, then "
            remove = shell_command("ringlog acl remove", user, deny=True, **_options(denied))
            hint = f"to allow it, {lead}run: {remove}"
            return NotAuthorized(f"{cause}: a rule denies it", hint=hint)
        lead = "to allow it"
        if missing == Need(Operation.ALTER, Resource.CLUSTER):
            lead = "ask an administrator to do it; to let the user grant itself any right"
        options = _options(missing, suggest if missing == need else "")
        allow = shell_command("ringlog acl allow", user, **options)
        return NotAuthorized(cause, hint=f"{lead}, run: {allow}")

    def _is_mirror(self, user: str) -> bool:
        """Return True for a mirror's user, as long as it could grant itself any right."""
        if (topic := self._state.topics.get(SITE_TOPIC)) is None:
            return False
        if user not in msgspec.json.decode(topic.config[SITE_SETTING], type=Site).mirror_users:
            return False
        return self._missing(user, Need(Operation.ALTER, Resource.CLUSTER)) is None

    def _missing(self, user: str, need: Need) -> Need | None:
        """Return the right that the user lacks for `need`, or None if it has them all."""
        operation, resource, name = need
        if resource is Resource.TOPIC and is_internal_name(name):
            if name == GROUPS_TOPIC and operation is Operation.DESCRIBE:
                return None
            return self._missing(user, Need(Operation.ALTER, Resource.CLUSTER))
        if self._denial(user, need) is not None:
            return need
        if resource is Resource.TOPIC:
            topic = self._state.topics.get(name)
            owner = apparent_owner(name) if topic is None else owner_of(topic)
            if owner.kind is SCHEMAS and self._is_mirror(user):
                return None  # it copies the schemas with any topic
            if owner.kind.acls is Acls.OWNER_AND_GROUP:
                return self._missing_for_dead_letters(user, need, owner)
            # A request can repeat the suffix in a name of any length, so bound the recursion.
            if owner.kind.acls is Acls.OWNER and apparent_owner(owner.topic).kind is not owner.kind:
                return self._missing(user, need._replace(name=owner.topic))
        if resource is Resource.GROUP and name.endswith(REDRIVE_SUFFIX):
            return self._missing_for_redrives(user, need)
        if resource is Resource.TRANSACTIONAL_ID:
            own = self._rules.get(user, ())
            is_allowed = may_use_transactional_id(own, self._state.access.rules, operation, name)
        else:
            is_allowed = self._is_allowed(user, need)
        return None if is_allowed else need

    def _missing_for_redrives(self, user: str, need: Need) -> Need | None:
        """Follow the redriven group. A long id is cut and hashed, so look for it in the rules."""
        patterns = [
            one.pattern for one in self._rules.get(user, ()) if one.resource is need.resource
        ]
        ids = [one for one in patterns if redrive_group_of(one) == need.name]
        ids.append(need.name.removesuffix(REDRIVE_SUFFIX))
        # A prefix that reaches into the part that was cut cannot be checked, so it can only deny.
        kept = need.name[:REDRIVE_KEPT_LENGTH] if len(need.name) == MAX_TOPIC_NAME_LENGTH else None
        prefixes = [p[:-1] for p in patterns if p[-1] == "*" and p[:REDRIVE_KEPT_LENGTH] == kept]
        for name in ids + prefixes:
            if self._denial(user, redriven := need._replace(name=name)) is not None:
                return redriven
        if any(self._is_allowed(user, need._replace(name=name)) for name in (need.name, *ids)):
            return None
        return need._replace(name=ids[0])

    def _missing_for_dead_letters(self, user: str, need: Need, owner: Owner) -> Need | None:
        topics = self._state.topics.values()
        source = next((t.name for t in topics if t.topic_uuid.hex() == owner.uuid_hex), owner.topic)
        if not source:
            return self._missing(user, Need(Operation.ALTER, Resource.CLUSTER))
        on_group = need.operation if need.operation is Operation.DESCRIBE else Operation.READ
        needs = [need._replace(name=source), Need(on_group, Resource.GROUP, owner.group_id)]
        if need.operation is Operation.CREATE:
            # A group that names its dead-letter topic asks to create it at every join.
            needs[:1] = [need, Need(Operation.READ, Resource.TOPIC, source)]
        return next((one for one in needs if not self._is_allowed(user, one)), None)

    def _is_allowed(self, user: str, need: Need) -> bool:
        return is_granted(self._rules.get(user, ()), *need)

    def _denial(self, user: str, need: Need) -> Rule | None:
        return denial(self._rules.get(user, ()), *need)


def _describe(need: Need) -> str:
    what = "the cluster" if need.resource is Resource.CLUSTER else f"{need.resource} {need.name!r}"
    return f"{need.operation} {what}"


def _options(need: Need, operations: str = "") -> dict[str, object]:
    name = True if need.resource is Resource.CLUSTER else need.name
    return {str(need.resource): name, "operations": operations or need.operation}
