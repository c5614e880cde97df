"""What the backup's threads and the reactor tell each other.

Requests and rounds take *tickets* from one counter. A round answers the requests whose tickets are
lower than its own. Times could not tell that, because the clock may step between the two.
"""

import itertools
import logging
import threading
from collections.abc import Callable, Container, Iterable
from typing import NamedTuple

from ringlog.client.protocol.backup import (
    OVERDUE_INTERVALS,
    BackupRequest,
    BackupStatus,
    HistoryLoss,
)
from ringlog.registry.backup_record import Damage

MAX_SHOWN = 20
MAX_REQUESTS = 1_000

_log = logging.getLogger(__name__)


def unit_of(key: str) -> str:
    """Return what is replaced if an object is damaged: a pack's span, or a checkpoint's number."""
    name = key.rpartition("/")[2]
    return name.rpartition("-")[0] or name.lstrip("0")


class Wishes(NamedTuple):
    """The tickets of the waiting requests that change whose store it is, or 0."""

    reset: int = 0
    stops_at_foreign: bool = False
    """As in the request for that reset."""
    claim: int = 0


class HistoryState:
    """What the rounds and the reactor know about tiered topics."""

    def __init__(self) -> None:
        self.losses: dict[str, HistoryLoss] = {}
        """What tiered topics have lost, by damaged span, replaced generation or `UUID/cause`."""
        self.accepted: dict[str, HistoryLoss] = {}
        self.differing: set[bytes] = set()
        """The UUIDs of the topics whose history a leader has found to differ from its log."""
        self.version_seen: Callable[[int], int] = lambda _broker_id: -1
        """Returns the registry version that a broker has announced."""

    def keep_losses(self, ids: Container[str]) -> None:
        """Forget the losses of other spans, generations and topics: they are final or deleted."""
        self._keep(lambda key: key.partition("/")[0] in ids)

    def end_recovery(self, topic_uuid: bytes) -> None:
        """Forget the losses that have kept a topic's history from being continued."""
        self._keep(lambda key: not key.startswith(f"{topic_uuid.hex()}/"))

    def _keep(self, is_kept: Callable[[str], bool]) -> None:
        self.losses = {key: one for key, one in self.losses.items() if is_kept(key)}
        self.accepted = {key: one for key, one in self.accepted.copy().items() if is_kept(key)}


class BackupState:
    """The state of the backup on this broker. Threads share it through single, atomic changes."""

    def __init__(self) -> None:  # noqa: PLR0915  each field's docstring counts
        self.status = BackupStatus()
        self.due_from_ms = 0
        """While `status` is unknown, the time from which a complete checkpoint is overdue."""
        self.tickets = itertools.count(1)
        self.wanted_ticket = 0
        """That of the last request that waits for a complete checkpoint."""
        self.renew_ticket = 0
        """That of the last request to replace all copies."""
        self._wishes = Wishes()
        self.complete_ticket = 0
        """That of the last round whose checkpoint was complete. Set after `status`."""
        self.stopped_ticket = 0
        """That of the last round that found the wrong store. Set after `status`."""
        self._asking = threading.Lock()
        self._requests: dict[tuple[int, ...], int] = {}
        self.expiry_error = ""
        """Why expired objects could not be deleted. Only a success clears it."""
        self.sharing = ""
        """The warning if nothing expires, because another cluster may need the store."""
        self.restore_heard_ms: int | None = None
        """The monotonic time at which a restore onto this cluster last said that it runs."""
        self.notes: tuple[str, ...] = ()
        self.wake: Callable[[], None] = lambda: None

        self.units: frozenset[str] = frozenset()
        """The newest checkpoint's number and spans, as `unit_of` names them."""
        self.unlisted: frozenset[str] | None = None
        """If it has pages, the damaged units that they do not list. They may list any other."""
        self.damage: dict[str, Damage] = {}
        """The first damaged object that was found in each unit."""
        self.checked_key = ""
        """The last object that the running pass has read back."""
        self.checked_ms = 0
        """When the last pass ended."""
        self.check_error = ""
        """Why the running pass cannot read its next object, although the store answers."""

        self.histories = HistoryState()

        self.absence = ""
        """On a controller without a store, the problem if the cluster has had a backup."""
        self.may_be_off = False
        """Whether the backup that is absent may have been ended. See `broker.backup.absence`."""
        self.wants_off = False
        self.is_off = False
        """Whether a controller without a store knows that the cluster expects no backup."""

    def ask(self, request: BackupRequest) -> int:
        """Ask for a round, and return the ticket, which is the same when a client asks again."""
        key = (request.wanted_ms, request.is_full, request.is_reset, request.is_claim)
        with self._asking:  # or a round could answer this request without seeing that it is full
            ticket = self._requests.setdefault(key, next(self.tickets))
            if request.is_full:
                self.renew_ticket = max(self.renew_ticket, ticket)
                if request.is_reset:
                    self._wishes = self._wishes._replace(
                        reset=ticket, stops_at_foreign=request.stops_at_foreign
                    )
            if request.is_claim:
                self._wishes = self._wishes._replace(claim=ticket)
            self.wanted_ticket = max(self.wanted_ticket, ticket)
        if len(self._requests) > MAX_REQUESTS:
            del self._requests[next(iter(self._requests))]
        self.wake()
        return ticket

    def begin_round(self) -> tuple[int, Wishes]:
        """Return the round's ticket, and what waiting requests ask of it."""
        with self._asking:
            wishes = self._wishes
            # A client that still waits asks again.
            self.wanted_ticket = 0
            self._wishes = Wishes()
            return next(self.tickets), wishes

    def is_listed(self, key: str) -> bool:
        """Return True if the newest checkpoint needs an object, or its pages may list it."""
        unit, unlisted = unit_of(key), self.unlisted
        return unit in self.units or (unlisted is not None and "-" in unit and unit not in unlisted)

    def add_damage(self, key: str, cause: str, now_ms: int) -> None:
        """Note a damaged object, and ask for a round that replaces it."""
        found = Damage(key, cause, now_ms)
        if self.damage.setdefault(unit_of(key), found) is found:
            _log.warning("the backup is damaged: %s: %s", key, cause)
            if self.is_listed(key):
                self.wanted_ticket = next(self.tickets)
                self.wake()

    def accept(self, losses: Iterable[HistoryLoss]) -> None:
        """Ask for a round that gives up these records, if they are still lost then."""
        for loss in losses:
            if loss.id in self.histories.losses:
                self.histories.accepted[loss.id] = loss
                self.wanted_ticket = next(self.tickets)
                self.wake()

    def damaged(self, *, listed: bool) -> tuple[str, ...]:
        """Describe the damaged objects that the newest checkpoint needs, or the others."""
        found = [one for one in list(self.damage.values()) if self.is_listed(one.key) == listed]
        losses = self.histories.losses.copy() if listed else {}
        found = [one for one in found if unit_of(one.key) not in losses]
        effect = "it is being copied again" if listed else "only older checkpoints need it"
        texts = [f"{one.key}: {one.cause}; {effect}" for one in found[:MAX_SHOWN]]
        if len(found) > MAX_SHOWN:
            texts.append(f"and {len(found) - MAX_SHOWN} more damaged objects")
        return (*(loss.describe() for loss in list(losses.values())[:MAX_SHOWN]), *texts)

    def warnings(self, now_ms: int, interval_ms: int) -> list[str]:
        """Return what is wrong with the backup, if this broker is the controller."""
        status = self.status
        if self.absence:
            return [self.absence]
        if status.stopped_ms:
            return list(status.problems)
        found = []
        is_known = status.complete_ms or status.problems
        since_ms = status.complete_ms if is_known else self.due_from_ms or now_ms
        if abs(now_ms - since_ms) > OVERDUE_INTERVALS * interval_ms:
            found.append("the backup has no recent complete checkpoint; run ringlog backup status")
        if losses := list(self.histories.losses.values()):
            found += [loss.describe() for loss in losses[:MAX_SHOWN]]
        elif self.damaged(listed=True):
            found.append("the backup has damaged objects; run ringlog backup status")
        if self.check_error:
            found.append("the backup cannot be read back; run ringlog backup status")
        if self.expiry_error:
            found.append("the backup cannot delete expired objects; run ringlog backup status")
        return found
