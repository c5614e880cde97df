"""Keeps a cluster and its clone from deleting each other's objects.

A clone has the original's id, and so its folders in the store. Neither knows which one it is, and
whichever writes first continues the backup. It deletes nothing while there is a sign of the other:

- Its data directory has been copied. That also works while the original is stopped.
- The store has a note, which a cluster leaves when it finds checkpoints that it did not write.
  That also works for a snapshot of a volume or a machine, which looks like the original.

A move to another disk is a copy too, so only an operator ends this, with a *claim*.
"""

from msgspec.structs import replace

from ringlog.registry.backup_record import BackupRecord
from ringlog.storage.portable import Place, is_copy

CLONE_PREFIX = "clone-"
"""Begins the writer ids of a cluster that may be a clone."""
MAX_PLACES = 64


def with_place(record: BackupRecord, directory_id: str, place: Place) -> BackupRecord:
    """Return the record for a controller whose data directory is in this place."""
    places = dict(list(record.places.items())[-MAX_PLACES:])
    was_copied = is_copy(places.pop(directory_id, place.text), place)
    places[directory_id] = place.text
    return replace(record, places=places, may_be_clone=record.may_be_clone or was_copied)


def sharing_warning(record: BackupRecord, *, has_note: bool) -> str:
    """Return why nothing may be deleted from the store, or ""."""
    if record.may_be_clone:
        why = "this cluster's data has been copied or moved, so its original may need them"
    elif has_note:
        why = "another cluster with this id has tried to use the store, and may need them"
    else:
        return ""
    return (
        f"the backup deletes no expired objects: {why}; give a clone a store of its own, and once "
        "no other cluster needs this one, run ringlog backup claim"
    )
