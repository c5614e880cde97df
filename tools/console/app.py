"""The console's routes, the checks that every request passes, and its HTTP server.

A route has a *view*, which renders a page, and may have an *action*, which makes the change that
the page's form asks for. Only actions change anything, so the CSRF and read-only checks and the log
of changes are all in one place. If an action fails, its view is shown again with the error.
"""

import logging
import secrets
import socket
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from urllib.parse import parse_qsl, unquote, urlsplit

import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from ringlog.broker.config.endpoint import Endpoint, listen_failed
from ringlog.client import DeadlineExceeded, RinglogError, UnknownGroup, UnknownTopic
from ringlog.client.errors import UnknownPartition
from ringlog.tools.console import charts, dead_letters, groups, records, topics
from ringlog.tools.console.clients import Clients
from ringlog.tools.console.overview import REFRESH_S, Monitor
from ringlog.tools.console.payloads import visible
from ringlog.tools.console.visit import Outcome, Session, Visit

log = logging.getLogger("ringlog.console")

View = Callable[[Visit], Response]
Action = Callable[[Visit], Outcome]

MAX_FORM_BYTES = 4 << 20
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_RESPONSE_HEADERS = [
    (
        "Content-Security-Policy",
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "private, no-cache"),
]


def _overview(visit: Visit) -> Response:
    found = visit.session.monitor.latest()
    return visit.render(
        "overview",
        throughput=charts.chart(found.history, "produced", "consumed"),
        lag=charts.chart(found.history, "lag"),
        shares=charts.ring_shares(found.status.brokers),
        findings=visit.page(found.findings, size=6),
    )


_ROUTES: tuple[tuple[str, View, Action | None], ...] = (
    ("/", _overview, None),
    ("/topics", topics.listing, None),
    ("/new-topic", topics.create_form, topics.create),
    ("/topics/{topic}", records.listing, None),
    ("/topics/{topic}/records/{partition}/{offset}", records.detail, None),
    ("/topics/{topic}/tail", records.tail, None),
    ("/topics/{topic}/tail/events", records.tail_events, None),
    ("/topics/{topic}/send", records.send_form, records.send),
    ("/topics/{topic}/partitions", topics.partitions, topics.add_partitions),
    ("/topics/{topic}/settings", topics.settings, topics.alter),
    ("/topics/{topic}/delete", topics.delete_form, topics.delete),
    ("/groups", groups.listing, None),
    ("/groups/{group}", groups.detail, None),
    ("/groups/{group}/reset", groups.reset_form, groups.reset),
    ("/groups/{group}/delete", groups.delete_form, groups.delete),
    ("/dead-letters", dead_letters.listing, None),
    ("/dead-letters/{topic}/{group}", dead_letters.detail, None),
    ("/dead-letters/{topic}/{group}/redrive", dead_letters.redrive_form, dead_letters.redrive),
    ("/dead-letters/{topic}/{group}/purge", dead_letters.purge_form, dead_letters.purge),
)


@contextmanager
def serving(
    clients: Clients,
    listen: Endpoint,
    *,
    read_only: bool = False,
    allowed_hosts: Collection[str] = (),
    refresh_s: float = REFRESH_S,
) -> Iterator[Endpoint]:
    """Serve the console on a background thread, and yield the address that it is bound to.

    Raises:
        ListenFailed: The address cannot be bound.
    """
    session = Session(clients, Monitor(clients.admin), read_only)
    hosts = {host.lower() for host in (*_LOOPBACK_HOSTS, listen.host, *allowed_hosts)}
    server = uvicorn.Server(
        uvicorn.Config(
            _checking_host(_application(session), hosts),
            headers=_RESPONSE_HEADERS,
            lifespan="off",
            ws="none",
            log_config=None,
            access_log=False,
            server_header=False,
        )
    )
    family = socket.AF_INET6 if ":" in listen.address else socket.AF_INET
    try:
        listener = socket.create_server((listen.address, listen.port), family=family)
    except OSError as error:
        raise listen_failed(listen, error.errno, error.strerror or str(error)) from error
    thread = threading.Thread(target=server.run, args=([listener],), name="http", daemon=True)
    with closing(listener), session.monitor.refreshing(refresh_s):
        thread.start()
        try:
            yield Endpoint(listen.host, listener.getsockname()[1])
        finally:
            session.closed.set()
            server.should_exit = True
            thread.join()  # requests in progress finish, so that a redrive is not cut off


def _application(session: Session) -> Starlette:
    def visit_of(request: Request, form: dict[str, str]) -> Visit:
        query = dict(request.query_params)
        segments = {name: unquote(text) for name, text in request.path_params.items()}
        return Visit(session, request.url.path, query, {**query, **form, **segments})

    def route(path: str, view: View, action: Action | None) -> Route:
        async def endpoint(request: Request) -> Response:
            if action is None or request.method != "POST":
                return await run_in_threadpool(_show, view, visit_of(request, {}))
            visit = visit_of(request, await _checked_form(request, session))
            client = request.client.host if request.client else "unknown"
            return await run_in_threadpool(_act, action, view, visit, client)

        return Route(path, endpoint, methods=["GET", "POST"] if action else ["GET"])

    def failed(request: Request, error: Exception) -> Response:
        if not isinstance(error, HTTPException):
            error = HTTPException(500, "The console's log has the details.")
        title = HTTPStatus(error.status_code).phrase
        hint = "" if error.detail == title else error.detail
        return _error_page(visit_of(request, {}), error.status_code, title, "", hint)

    static = Mount("/static", StaticFiles(packages=[("ringlog.tools.console", "static")]))
    return Starlette(
        routes=[static, *(route(*row) for row in _ROUTES)],
        exception_handlers={HTTPException: failed, Exception: failed},
    )


def _checking_host(app: ASGIApp, hosts: Collection[str]) -> ASGIApp:
    """Refuse unknown host names, so that a web page cannot reach the console by DNS rebinding."""

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            host = urlsplit("//" + Headers(scope=scope).get("host", "")).hostname
        except ValueError:
            host = None
        text = "Unknown host name. To use it, start ringlog console with --allow-host NAME.\n"
        await (app if host in hosts else PlainTextResponse(text, 400))(scope, receive, send)

    return checked


async def _checked_form(request: Request, session: Session) -> dict[str, str]:
    """Return the fields of a form, if its sender may make changes."""
    if session.read_only:
        raise HTTPException(403, "This console is read-only. Start it without --read-only.")
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_FORM_BYTES:
            raise HTTPException(413, "Send records of this size with ringlog produce.")
    form = dict(parse_qsl(body.decode(errors="replace"), keep_blank_values=True))
    is_foreign = request.headers.get("sec-fetch-site", "same-origin") != "same-origin"
    token = form.get("csrf_token", "").encode()
    if is_foreign or not secrets.compare_digest(token, session.csrf_token.encode()):
        raise HTTPException(
            403,
            "Nothing was changed, because the form has expired or came from another site. "
            "Go back, reload the page and try again.",
        )
    return form


def _act(action: Action, view: View, visit: Visit, client: str) -> Response:
    try:
        outcome = action(visit)
    except RinglogError as error:
        log.info("%s: %s failed: %s", client, visible(visit.path), visible(error.cause))
        visit.error = error
        return _show(view, visit)
    log.info("%s: %s", client, visible(outcome.text))
    visit.session.monitor.refresh()
    name = secrets.token_urlsafe(6)
    visit.session.outcomes.append((name, outcome))
    separator = "&" if "?" in outcome.location else "?"
    return RedirectResponse(f"{outcome.location}{separator}outcome={name}", 303)


def _show(view: View, visit: Visit) -> Response:
    try:
        visit.session.monitor.latest()  # fail at once if the cluster is known to be unreachable
        response = view(visit)
    except RinglogError as error:
        status = _status_of(error)
        titles = {503: "The cluster is not responding", 404: "Not found"}
        title = titles.get(status, "This page cannot be shown")
        return _error_page(visit, status, title, error.cause, error.hint)
    if visit.error is not None:
        response.status_code = _status_of(visit.error)
    return response


def _status_of(error: RinglogError) -> int:
    if isinstance(error, UnknownTopic | UnknownPartition | UnknownGroup):
        return 404
    return 503 if error.retriable or isinstance(error, DeadlineExceeded) else 400


def _error_page(visit: Visit, status: int, title: str, cause: str, hint: str) -> Response:
    response = visit.render("error", status=status, title=title, cause=cause, hint=hint)
    response.status_code = status
    return response
