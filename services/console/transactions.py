"""The page that lists and aborts unfinished transactions, and what other pages say of them."""

from collections.abc import Iterable
from contextlib import suppress

from starlette.responses import Response

from ringlog.client import InvalidArgument, RinglogError
from ringlog.client.errors import some_of
from ringlog.client.topic_info import PartitionInfo
from ringlog.services.console.findings import plural
from ringlog.services.console.visit import Outcome, Visit, url


def listing(visit: Visit) -> Response:
    """List the unfinished transactions, oldest first."""
    return visit.render("transactions", page=visit.page(visit.admin.list_transactions()))


def abort(visit: Visit) -> Outcome:
    """Abort the transaction that the page showed, if it is still open."""
    name, began_ms = visit.fields.get("id", ""), visit.required_number("began_ms")
    # The coordinator also compares the times, since another one can begin after this listing.
    for one in visit.admin.list_transactions():
        if one.transactional_id == name and one.began_ms != began_ms:
            raise InvalidArgument(
                f"nothing was aborted: that transaction has ended, and {name} has begun another",
                hint="this page now shows the new one",
            )
    if visit.admin.abort_transaction(name, began_ms=began_ms):
        return Outcome(f"Aborted the transaction of {name}.", url("transactions"))
    return Outcome(f"The transaction of {name} had already ended.", url("transactions"))


def held_back_text(visit: Visit, topic: str, rows: Iterable[PartitionInfo]) -> str:
    """Say which transactions keep records of these partitions from readers, or return ""."""
    held = {(topic, row.partition): row.held_back for row in rows if row.held_back}
    if not held:
        return ""
    ids = []
    with suppress(RinglogError):  # the records wait even if no coordinator says for whom
        found = visit.admin.list_transactions()
        ids = [one.transactional_id for one in found if held.keys() & one.partitions]
    names = some_of([f"{topic}-{number}" for _, number in held])
    blocker = f"the transaction of {some_of(ids)}" if ids else "a transaction"
    return f"{plural(sum(held.values()), 'offset')} of {names} cannot be read until {blocker} ends"
