"""An object store in memory."""

import errno


class Bucket:
    """The objects, and the damage that hides some of them until they are put back."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.damage: dict[str, bytes | None] = {}
        """What brokers find in place of an object: other bytes, or nothing."""
        self.changed: list[str] = []
        """The keys that were created or deleted since the model last looked."""

    def create(self, key: str, data: bytes) -> bool:
        """Store an object, unless its key is taken."""
        if self._find(key) is not None:
            return False
        self.objects[key] = data
        self.damage.pop(key, None)
        self.changed.append(key)
        return True

    def read(self, key: str) -> bytes:
        """Return an object, or raise FileNotFoundError."""
        if (data := self._find(key)) is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", key)
        return data

    def listing(self, prefix: str) -> list[str]:
        """Return the keys that begin with `prefix`, in order."""
        keys = (key for key in self.objects if key.startswith(prefix))
        return sorted(key for key in keys if self._find(key) is not None)

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""
        self.damage.pop(key, None)
        if self.objects.pop(key, None) is not None:
            self.changed.append(key)

    def _find(self, key: str) -> bytes | None:
        return self.damage.get(key, self.objects.get(key))
