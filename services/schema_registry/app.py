"""The registry's HTTP application: routing, logins, limits and error responses."""

import asyncio
import os
import ssl
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from urllib.parse import unquote

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ringlog.broker.config.endpoint import Endpoint
from ringlog.client import DeadlineExceeded, InvalidArgument, RinglogError
from ringlog.client.errors import ReadOnly
from ringlog.client.protocol.owned_topics import SCHEMAS, SCHEMAS_TOPIC, apparent_owner
from ringlog.client.runtime.credentials import CredentialsSource, credentials_from
from ringlog.schemas.registry import CHALLENGE, CONTENT_TYPE
from ringlog.services.http_server import checking_host, listening, running
from ringlog.services.schema_registry.api import MAX_SUBJECT_LENGTH, ROUTES, Call, schema_by_id
from ringlog.services.schema_registry.checkers import MAX_BYTES, PROCESSES, NotChecked, Results
from ringlog.services.schema_registry.errors import ApiError, Code
from ringlog.services.schema_registry.logins import Logins, Rights
from ringlog.services.schema_registry.state import State
from ringlog.services.schema_registry.store import Store, log

MAX_BODY_BYTES = 3 * MAX_BYTES
"""Leaves room for JSON's escapes, and keeps an entry within the default size limit of a record."""


@contextmanager
def serving(
    servers: str | None,
    topic: str,
    listen: Endpoint,
    *,
    credentials: CredentialsSource = None,
    allowed_hosts: Collection[str] = (),
    tls: ssl.SSLContext | None = None,
    requires_login: bool = False,
) -> Iterator[Endpoint]:
    """Read the topic, serve on a background thread, and yield the address that it is bound to."""
    key = credentials_from(credentials, os.environ)
    with listening(listen) as (listener, bound), closing(Store(servers, topic, key or "")) as store:
        logins = Logins(store, key)
        if logins.is_required and apparent_owner(topic).kind is not SCHEMAS:
            log.warning(
                "wildcard ACLs can read and delete topic %r, because its name does not begin with "
                "%s; deny it to the users who have such a rule",
                topic,
                SCHEMAS_TOPIC,
            )
        if requires_login and not logins.is_required:
            raise InvalidArgument(
                f"anyone who can reach {listen} could change schemas, as the brokers use no keys",
                hint="listen on 127.0.0.1, or add --insecure if the network is trusted",
            )
        app = _application(store, logins)
        if listen.is_loopback and not logins.is_required:
            app = checking_host(app, (listen.host, *allowed_hosts), "schema-registry")
        with running(app, listener, tls):
            yield bound


def _application(store: Store, logins: Logins) -> ASGIApp:
    checkers = asyncio.Semaphore(PROCESSES)

    async def answer(request: Request, rights: Rights, body: bytes) -> object:
        """Run the operation until it has all its checks. Waiting for one takes up no thread."""
        results = Results()
        while True:
            try:
                return await run_in_threadpool(_answer, store, request, rights, body, results)
            except NotChecked as missing:
                for job in missing.jobs:
                    async with checkers:
                        if await request.is_disconnected():
                            raise ClientDisconnect from None
                        await run_in_threadpool(results.compute, job)

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        address = request.client.host if request.client else "unknown"
        try:
            login = request.headers.get("authorization", "")
            rights = await run_in_threadpool(logins.rights, login, address)
            found = await answer(request, rights, await _body(request))
            content = found if isinstance(found, str) else msgspec.json.encode(found)
            response = Response(content, media_type=CONTENT_TYPE)
        except (ApiError, RinglogError) as error:
            response = _failure(error)
        except ClientDisconnect:
            return
        await response(scope, receive, send)

    return serve


async def _body(request: Request) -> bytes:
    # A web page can send other types to another site without asking it first.
    media_type = request.headers.get("content-type", "").partition(";")[0].strip()
    if request.method in {"POST", "PUT"} and not media_type.endswith(("/json", "+json")):
        raise ApiError(Code.NOT_JSON, f"Send the header Content-Type: {CONTENT_TYPE}")
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > MAX_BODY_BYTES:
            text = f"The request has more than {MAX_BODY_BYTES} bytes; split the schema"
            raise ApiError(Code.TOO_LARGE, text)
    return bytes(body)


def _answer(
    store: Store, request: Request, rights: Rights, body: bytes, results: Results
) -> object:
    route, subject, number = _route(request)
    need, operation = ROUTES[route]
    if need is not None:
        rights.require(need, subject)

    def handle(state: State) -> object:
        return operation(Call(state, results, rights, request.query_params, body, subject, number))

    if operation is schema_by_id and number.isascii() and number.isdecimal():
        with suppress(ApiError, KeyError):  # the state may be out of date, or changing
            if (schema_id := int(number[:11])) not in store.state.schemas:
                store.wait_for_copy(schema_id)
            return handle(store.state)
    result = store.run(handle)
    if request.method in {"PUT", "DELETE"}:
        log.info("%s: %s %r %s", rights.user or "anonymous", route, subject, number)
    return result


def _route(request: Request) -> tuple[str, str, str]:
    """Return a request's route, subject and number. A subject can contain an escaped slash."""
    parts = request.scope["raw_path"].decode("latin-1").strip("/").split("/")
    for route in ROUTES:
        method, _, pattern = route.partition(" ")
        names = pattern.split("/")
        if method != request.method or len(names) != len(parts):
            continue
        if all(name.isupper() or name == part for name, part in zip(names, parts, strict=True)):
            found = dict(zip(names, map(unquote, parts), strict=True))
            subject = found.get("SUBJECT")
            is_valid = subject and subject.isprintable() and len(subject) <= MAX_SUBJECT_LENGTH
            if subject is not None and not is_valid:
                text = f"A subject must have 1 to {MAX_SUBJECT_LENGTH} printable characters"
                raise ApiError(Code.INVALID_SUBJECT, text)
            return route, subject or "", found.get("NUMBER", "")
    raise ApiError(Code.NO_SUCH_PATH, "This registry does not have that method and path")


def _failure(error: ApiError | RinglogError) -> Response:
    text = str(error)
    if isinstance(error, ApiError):
        code = error.code
    elif isinstance(error, ReadOnly):
        code = Code.NOT_PERMITTED
    else:
        log.warning("a request failed: %s", error)
        code = Code.TIMED_OUT if isinstance(error, DeadlineExceeded) else Code.STORE_FAILED
        text = f"The brokers failed; a change may have been stored, and can be repeated: {error}"
    headers = {"WWW-Authenticate": CHALLENGE} if code is Code.LOGIN_NEEDED else None
    content = msgspec.json.encode({"error_code": code, "message": text})
    return Response(content, int(str(code.value)[:3]), headers, CONTENT_TYPE)
