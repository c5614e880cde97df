"""Faults that change the store behind the cluster's back, and the operator who then resets it."""

import random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ringlog.archive import formats, lineage
from ringlog.client.protocol.backup import BackupRequest

if TYPE_CHECKING:
    from ringlog.tools.simulator.tiering.world import TieredWorld

FOREIGN_WRITER = "staging"
OPERATOR_US = 700_000


class StoreChanges:
    """Provides the kinds `second-writer` and `older-store`."""

    def __init__(self, world: TieredWorld) -> None:
        self.kinds = {"second-writer": self._second_writer, "older-store": self._older_store}
        self._world = world
        self._bucket = world.bucket
        self._is_watched = False

    def _second_writer(self, _rng: random.Random) -> None:
        """Store the round of a copy of the cluster whose retention has deleted every record."""
        bucket = self._bucket
        keys = [key for key in bucket.objects if "/catalogues/" in key]
        if not keys:
            return
        key = max(keys)
        copy = formats.decode_catalogue(key, bucket.objects[key])
        rows = tuple(replace(one, start=max(one.start, one.end)) for one in copy.partitions)
        copy = lineage.successor(replace(copy, partitions=rows, spans=()), FOREIGN_WRITER)
        key = f"{key.rpartition('/')[0]}/{copy.catalogue:012}"
        bucket.create(key, formats.encode_catalogue(key, copy))

        key = bucket.listing("cluster/checkpoints/")[-1]
        last = formats.decode_checkpoint(key, bucket.objects[key])
        topics = tuple(
            replace(one, done=copy, building=None) if one.done and one.done.history else one
            for one in last.topics
        )
        checkpoint = replace(last, number=last.number + 1, writer=FOREIGN_WRITER, topics=topics)
        key = f"cluster/checkpoints/{checkpoint.number:012}"
        bucket.create(key, formats.encode_checkpoint(key, checkpoint))
        self._watch()

    def _older_store(self, rng: random.Random) -> None:
        """Take away all that came after a recent checkpoint. The history's part returns later."""
        bucket, world = self._bucket, self._world
        if not (recent := bucket.listing("cluster/checkpoints/")[-6:]):
            return
        keys = list(bucket.objects)  # in the order of their creation
        later = keys[keys.index(rng.choice(recent)) + 1 :]
        for key in later:
            if "/history/" in key:
                bucket.damage[key] = None
            else:
                bucket.delete(key)
        world.events.after(rng.randrange(12_000_000), self._put_back, later)
        self._watch()

    def _put_back(self, keys: list[str]) -> None:
        for key in keys:
            self._bucket.damage.pop(key, None)

    def _watch(self) -> None:
        if not self._is_watched:
            self._is_watched = True
            self._reset_if_stopped(None)

    def _reset_if_stopped(self, _: object) -> None:
        """Run `backup reset` whenever the status names it. No loss is ever accepted."""
        world = self._world
        for broker in world.brokers.values():
            if broker.context is not None and broker.context.backup.status.stopped_ms:
                request = BackupRequest(world.events.now_ms, is_full=True, is_reset=True)
                broker.context.backup.ask(request)
                world.checker.counts["backup reset"] += 1
        world.events.after(OPERATOR_US, self._reset_if_stopped, None)
