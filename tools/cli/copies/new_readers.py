"""Refuses a restore that would open records to someone to whom they were closed."""

from collections.abc import Iterator

from msgspec.structs import astuple, replace

from ringlog.archive.restore import Restore
from ringlog.archive.selection import Selection
from ringlog.archive.target import ImportRefused, Target, refusal_without_keys
from ringlog.broker.security.rights import AccessRules, Need, Rights
from ringlog.client.errors import some_of
from ringlog.client.protocol.access import DescribeAccessResponse
from ringlog.registry.access import Operation, Resource, new_rule

MAX_NAMED = 10


def check_readers(selection: Selection, restore: Restore, target: Target) -> None:
    """Raise ImportRefused if someone could read a copy, but could not read its original."""
    found = target.access()
    if not found.caller and selection.is_secured:
        raise refusal_without_keys("the backup is of a cluster with keys")
    if found.caller and (gains := list(_gains(selection, restore, found))):
        more = f"; and {len(gains) - MAX_NAMED} more users" if len(gains) > MAX_NAMED else ""
        raise ImportRefused(
            "; ".join(gains[:MAX_NAMED]) + more,
            hint="nothing was changed; run ringlog acl deny for these names, or add --insecure",
        )


def _gains(selection: Selection, restore: Restore, found: DescribeAccessResponse) -> Iterator[str]:
    """Compare each of the target's users' right to read the originals and the copies."""
    saved = selection.newest.access
    originals = {
        one.name: one for checkpoint in selection.checkpoints()[::-1] for one in checkpoint.topics
    }
    names = restore.new_names()
    originals |= {name: selection.topics[name].saved for name in names}
    renamed = {  # these lose their owners
        new: replace(
            originals[old], name=new, topic_uuid=new.encode(), config=restore.guard_of(old)
        )
        for old, new in names.items()
        if new != old
    }
    present = [new_rule(*astuple(acl)) for acl in found.acls]
    keys = {one.name: tuple(one.public_keys) for one in found.users}
    same = {name for name, one in restore.access.users.items() if keys.get(name) == one.public_keys}
    denials = [one for one in restore.access.rules if one.effect == "deny" and one.user in same]
    rules = AccessRules(present + denials)
    in_backup = Rights(AccessRules(saved.rules), originals)
    by_old_name = Rights(rules, originals)
    afterwards = Rights(rules, originals | renamed)
    for user in sorted(one.name for one in found.users):
        before = [by_old_name]
        if user in saved.users and not restore.is_own_backup:  # else the target's ACLs are newer
            before.append(in_backup)
        opened = [
            new
            for old, new in names.items()
            if _may_read(afterwards, user, new)
            and not all(_may_read(rights, user, old) for rights in before)
        ]
        if opened:
            yield f"user {user!r} could read {some_of(opened)}, but may not read the original"


def _may_read(rights: Rights, user: str, name: str) -> bool:
    return rights.missing(user, Need(Operation.READ, Resource.TOPIC, name)) is None
