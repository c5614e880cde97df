"""The console's routes, the checks that every request passes, and its HTTP server.

A route has a *view*, which renders a page, and may have an *action*, which makes the change that
the page's form asks for. Only actions change anything, so the CSRF and read-only checks and the log
of changes are all in one place. If an action fails, its view is shown again with the error. Every
route needs a session (see `logins`), and uses only the clients of that session.
"""

import logging
import re
import ssl
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from urllib.parse import unquote

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from ringlog.broker.config.endpoint import Endpoint
from ringlog.client import DeadlineExceeded, RinglogError, UnknownGroup, UnknownTopic
from ringlog.client.errors import NotAuthorized, UnknownPartition
from ringlog.services.console import (
    charts,
    dead_letters,
    download,
    groups,
    records,
    schemas,
    search,
    topics,
    transactions,
)
from ringlog.services.console.clients import Clients
from ringlog.services.console.forms import checked_form
from ringlog.services.console.login_pages import LoginPages, address_of
from ringlog.services.console.logins import Logins
from ringlog.services.console.overview import REFRESH_S
from ringlog.services.console.payloads import visible
from ringlog.services.console.visit import Outcome, Session, Visit
from ringlog.services.http_server import checking_host, listening, running

log = logging.getLogger("ringlog.console")

View = Callable[[Visit], Response]
Action = Callable[[Visit], Outcome]

_FORCE_OPTION = r"add --force \(force=True\)"
_RESPONSE_HEADERS = [
    (
        "Content-Security-Policy",
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
]


def _overview(visit: Visit) -> Response:
    found = visit.session.monitor.latest()
    return visit.render(
        "overview",
        throughput=charts.chart(found.history, "produced", "consumed"),
        lag=charts.chart(found.history, "lag"),
        shares=charts.ring_shares(found.brokers),
        findings=visit.page(found.findings, size=6),
    )


_ROUTES: tuple[tuple[str, View, Action | None], ...] = (
    ("/", _overview, None),
    ("/topics", topics.listing, None),
    ("/new-topic", topics.create_form, topics.create),
    ("/topics/{topic}", records.listing, None),
    ("/topics/{topic}/records/{partition}/{offset}", records.detail, None),
    ("/topics/{topic}/download", download.records, None),
    ("/topics/{topic}/tail", records.tail, None),
    ("/topics/{topic}/tail/events", records.tail_events, None),
    ("/topics/{topic}/search", search.form, None),
    ("/topics/{topic}/search/events", search.events, None),
    ("/topics/{topic}/send", records.send_form, records.send),
    ("/topics/{topic}/scheduled", topics.scheduled, None),
    ("/topics/{topic}/partitions", topics.partitions, topics.add_partitions),
    ("/topics/{topic}/settings", topics.settings, topics.alter),
    ("/topics/{topic}/delete", topics.delete_form, topics.delete),
    ("/groups", groups.listing, None),
    ("/groups/{group}", groups.detail, None),
    ("/groups/{group}/pause", groups.pause_form, groups.pause),
    ("/groups/{group}/resume", groups.pause_form, groups.resume),
    ("/groups/{group}/reset", groups.reset_form, groups.reset),
    ("/groups/{group}/delete", groups.delete_form, groups.delete),
    ("/transactions", transactions.listing, transactions.abort),
    ("/dead-letters", dead_letters.listing, None),
    ("/dead-letters/{topic}/{group}", dead_letters.detail, None),
    ("/dead-letters/{topic}/{group}/redrive", dead_letters.redrive_form, dead_letters.redrive),
    ("/dead-letters/{topic}/{group}/purge", dead_letters.purge_form, dead_letters.purge),
    ("/dead-letters/{topic}/{group}/discard", dead_letters.discard_form, dead_letters.discard),
    ("/dead-letters/{topic}/{group}/resend", dead_letters.resend_form, dead_letters.resend),
    ("/schemas", schemas.listing, None),
    ("/schemas/{subject}", schemas.detail, None),
)


@contextmanager
def serving(
    clients: Clients,
    listen: Endpoint,
    *,
    read_only: bool = False,
    allowed_hosts: Collection[str] = (),
    refresh_s: float = REFRESH_S,
    tls: ssl.SSLContext | None = None,
    requires_login: bool = False,
) -> Iterator[Endpoint]:
    """Serve the console on a background thread, and yield the address that it is bound to.

    `clients` must have no key. Without `requires_login`, visitors share them unless the brokers
    ask for a key.

    Raises:
        ListenFailed: The address cannot be bound.
    """
    stopped, hosts = threading.Event(), (listen.host, *allowed_hosts)

    def expire_sessions() -> None:
        while not stopped.wait(refresh_s):
            logins.expire()

    with listening(listen) as (listener, bound):
        logins = Logins(
            clients, read_only=read_only, refresh_s=refresh_s, is_required=requires_login
        )
        app = checking_host(_application(LoginPages(logins, bound.port)), hosts, "console")
        # Requests in progress finish, so that a redrive is not cut off.
        with closing(logins), running(app, listener, tls, _RESPONSE_HEADERS):
            threading.Thread(target=expire_sessions, name="sessions", daemon=True).start()
            try:
                yield bound
            finally:
                stopped.set()
                logins.end_streams()


def _application(pages: LoginPages) -> Starlette:
    def visit_of(request: Request, session: Session, form: dict[str, str]) -> Visit:
        query = dict(request.query_params)
        segments = {name: unquote(text) for name, text in request.path_params.items()}
        return Visit(session, request.url.path, query, {**query, **form, **segments}, form)

    def route(path: str, view: View, action: Action | None) -> Route:
        async def endpoint(request: Request) -> Response:
            if (session := await pages.session_of(request)) is None:
                return pages.redirect(request)
            if action is None or request.method != "POST":
                return await run_in_threadpool(_show, view, visit_of(request, session, {}))
            if session.read_only:
                raise HTTPException(403, "This console is read-only. Start it without --read-only.")
            visit = visit_of(request, session, await checked_form(request, session.csrf_token))
            client = f"{session.user}@{address_of(request)}".removeprefix("@")
            return await run_in_threadpool(_act, action, view, visit, client)

        return Route(path, endpoint, methods=["GET", "POST"] if action else ["GET"])

    async def failed(request: Request, error: Exception) -> Response:
        if not isinstance(error, HTTPException):
            error = HTTPException(500, "The console's log has the details.")
        status, title = error.status_code, HTTPStatus(error.status_code).phrase
        hint = "" if error.detail == title else error.detail
        if (session := await pages.session_of(request)) is None:
            return pages.form(request, status, title, hint)
        return _error_page(visit_of(request, session, {}), status, title, "", hint)

    return Starlette(
        routes=[
            Mount("/static", StaticFiles(packages=[("ringlog.services.console", "static")])),
            Route("/login", pages.log_in, methods=["GET", "POST"]),
            Route("/logout", pages.log_out, methods=["POST"]),
            *(route(*row) for row in _ROUTES),
        ],
        exception_handlers={HTTPException: failed, Exception: failed},
    )


def _act(action: Action, view: View, visit: Visit, client: str) -> Response:
    try:
        outcome = action(visit)
    except RinglogError as error:
        log.info("%s: %s failed: %s", client, visible(visit.path), visible(error.cause))
        # The hint is written for programs and commands. A form has a box for this option.
        error.hint = re.sub(_FORCE_OPTION, "tick the box that forces it", error.hint)
        error.hint = error.hint.replace("--all-groups (only_this_group=False)", "the box below")
        visit.error = error
        return _show(view, visit)
    log.info("%s: %s", client, visible(outcome.text))
    visit.session.monitor.refresh()
    return RedirectResponse(visit.session.announce(outcome), 303)


def _show(view: View, visit: Visit) -> Response:
    try:
        visit.session.monitor.latest()  # fail at once if the cluster is known to be unreachable
        response = view(visit)
    except RinglogError as error:
        status = _status_of(error)
        if status == HTTPStatus.FORBIDDEN and visit.outcome:  # as for a user who may only write
            return _error_page(visit, 200, "Done", "Your rights do not show you the result.", "")
        titles = {503: "The cluster is not responding", 404: "Not found", 403: "Not allowed"}
        title = titles.get(status, "This page cannot be shown")
        if error.code == "SchemaRegistryUnavailable":
            title = "The schema registry is not responding"
        return _error_page(visit, status, title, error.cause, error.hint)
    if visit.error is not None:
        response.status_code = _status_of(visit.error)
    return response


def _status_of(error: RinglogError) -> int:
    if isinstance(error, UnknownTopic | UnknownPartition | UnknownGroup):
        return 404
    if isinstance(error, NotAuthorized):
        return 403
    return 503 if error.retriable or isinstance(error, DeadlineExceeded) else 400


def _error_page(visit: Visit, status: int, title: str, cause: str, hint: str) -> Response:
    response = visit.render("error", status=status, title=title, cause=cause, hint=hint)
    response.status_code = status
    return response
