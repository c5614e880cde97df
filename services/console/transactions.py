"""The page that lists and aborts unfinished transactions."""

from starlette.responses import Response

from ringlog.services.console.visit import Outcome, Visit, url


def listing(visit: Visit) -> Response:
    """List the unfinished transactions, oldest first."""
    return visit.render("transactions", page=visit.page(visit.admin.list_transactions()))


def abort(visit: Visit) -> Outcome:
    """Abort a transaction if it is still open."""
    name = visit.fields.get("id", "")
    if visit.admin.abort_transaction(name):
        return Outcome(f"Aborted the transaction of {name}.", url("transactions"))
    return Outcome(f"The transaction of {name} had already ended.", url("transactions"))
