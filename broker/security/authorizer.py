"""Decides which user a key belongs to, and what a user may do.

The built-in users, whose keys are in the broker's key file, may do everything. Only they are served
while the stored users and ACLs cannot be read. `broker.security.rights` decides for the others.
"""

from collections.abc import Callable, Iterable

from ringlog.broker.runtime.audit import AuditLog
from ringlog.broker.security.keys import KEY_CHARACTERS, KeyRing
from ringlog.broker.security.rights import AccessRules, Need, Rights
from ringlog.broker.security.rule_set import NameTest
from ringlog.client.errors import NotAuthorized
from ringlog.registry.access import (
    SUPERUSERS,
    UNREADABLE_HINT,
    Operation,
    Resource,
    User,
)
from ringlog.registry.model import RegistryState
from ringlog.storage.shell import shell_command
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

MAX_CACHED = 50_000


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
        self._rules = AccessRules(())
        self._rights = Rights(self._rules, {})
        self._allowed: set[tuple[str, Operation, Resource, str]] = set()
        self._subscribers: list[tuple[Callable[[], None], bool]] = []
        self._announced = (self.state().access, keys.credentials)
        self._accepted = self._accepted_keys()

    def state(self) -> RegistryState:
        """Return the latest registry view, which all answers are based on."""
        state = self._view()
        if state is not self._state:
            access = state.access
            if access is not self._state.access:
                self._names = {key: u.name for u in access.users.values() for key in u.public_keys}
                self._rules = AccessRules(access.rules)
            self._state = state
            self._rights = Rights(self._rules, state.topics)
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
        if self.user(user) is None or self._rights.missing(user, Need(operation, resource, name)):
            return False
        if len(self._allowed) >= MAX_CACHED:
            self._allowed.clear()
        if len(name) <= MAX_TOPIC_NAME_LENGTH:
            self._allowed.add(question)
        return True

    def topic_filter(self, user: str, operation: Operation) -> NameTest:
        """Return the test of whether the user may read or describe a topic. Do not keep it."""
        if self.user(user) is None:
            return lambda _name: user in SUPERUSERS
        return self._rights.topic_filter(user, operation)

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
        return self.explain(user, need, suggest=suggest)

    def explain(self, user: str, need: Need, *, suggest: str = "") -> NotAuthorized:
        """Like `refusal`, without an audit entry."""
        cause = f"user {user!r} may not {_describe(need)}"
        if why := self.state().access.error:
            return NotAuthorized(f"{cause}: the ACLs cannot be read: {why}", hint=UNREADABLE_HINT)
        if self.user(user) is None:
            return NotAuthorized(f"{cause}: the user was removed", hint="see ringlog user list")
        missing = self._rights.missing(user, need) or need
        if missing != need:
            cause += f", which needs the right to {_describe(missing)}"
        if (rule := self._rights.denial(user, missing)) is not None:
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


def _describe(need: Need) -> str:
    what = "the cluster" if need.resource is Resource.CLUSTER else f"{need.resource} {need.name!r}"
    return f"{need.operation} {what}"


def _options(need: Need, operations: str = "") -> dict[str, object]:
    name = True if need.resource is Resource.CLUSTER else need.name
    return {str(need.resource): name, "operations": operations or need.operation}
