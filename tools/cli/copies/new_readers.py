"""Finds the users to whom a restore would open records that were closed to them."""

from collections.abc import Iterator

from msgspec.structs import astuple, replace

from ringlog.archive.restore import Restore
from ringlog.archive.selection import Selection
from ringlog.archive.target import Target
from ringlog.broker.security.rights import AccessRules, Need, Rights
from ringlog.client.errors import some_of
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.access import DescribeAccessRequest, DescribeAccessResponse
from ringlog.registry.access import Operation, Resource, new_rule


def warnings_about_readers(selection: Selection, restore: Restore, target: Target) -> Iterator[str]:
    """Compare each of the target's users' right to read the originals and the copies."""
    saved = selection.checkpoint.access
    found = target.call(AT_CONTROLLER, DescribeAccessRequest()).expect(DescribeAccessResponse)
    if not found.caller:
        if saved.rules:
            yield "the backup has ACLs, but the target requires no keys, so anyone can read it all"
        return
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
    rules = AccessRules([new_rule(*astuple(acl)) for acl in found.acls])
    in_backup = Rights(AccessRules(saved.rules), originals)
    by_old_name = Rights(rules, originals)
    afterwards = Rights(rules, originals | renamed)
    for user in sorted(one.name for one in found.users):
        before = [by_old_name, in_backup] if user in saved.users else [by_old_name]
        opened = [
            new
            for old, new in names.items()
            if _may_read(afterwards, user, new)
            and not all(_may_read(rights, user, old) for rights in before)
        ]
        if opened:
            yield (
                f"user {user!r} will be able to read {some_of(opened)}, but could not read the "
                "original; to prevent that, first run ringlog acl deny for these names"
            )


def _may_read(rights: Rights, user: str, name: str) -> bool:
    return rights.missing(user, Need(Operation.READ, Resource.TOPIC, name)) is None
