"""The pages that list the subjects of the schema registry and show their versions."""

from starlette.responses import Response

from ringlog.services.console.payloads import payload
from ringlog.services.console.visit import Visit


def listing(visit: Visit) -> Response:
    """Show the subjects that the user may see."""
    wanted = visit.text("search").casefold()
    subjects = visit.clients.ask_registry("subjects")
    page = visit.page([one for one in subjects if wanted in one.casefold()])
    return visit.render("schemas", page=page)


def detail(visit: Visit) -> Response:
    """Show one version of a subject, by default the latest."""
    ask, subject = visit.clients.ask_registry, visit.fields["subject"]
    found = ask("subjects", subject, "versions", visit.number("version") or "latest")
    return visit.render(
        "schema",
        found=found,
        shown=payload(found["schema"].encode(), visit.number("part") or 1),
        versions=visit.page(ask("subjects", subject, "versions")[::-1]),
        level=ask("config", subject, query="defaultToGlobal=true")["compatibilityLevel"],
    )
