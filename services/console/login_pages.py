"""The login page, logging out, and the cookies."""

import logging
import re
import secrets
from urllib.parse import parse_qsl, urlencode

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from ringlog.client import AuthenticationFailed, RinglogError
from ringlog.services.console.forms import checked_form, checked_upload
from ringlog.services.console.logins import Logins
from ringlog.services.console.visit import TEMPLATES, Outcome, Session, url

log = logging.getLogger("ringlog.console")

_OWN_PATH = re.compile(r"/([a-z][!-~]*)?")
"""An address within the console. Browsers take `//host` and its variants for another site."""


class LoginPages:
    """Connects browsers to their sessions."""

    def __init__(self, logins: Logins, port: int) -> None:
        self._logins = logins
        # A browser shares cookies between the ports of a host, which may have several consoles.
        self._session_cookie, self._form_cookie = f"ringlog_session_{port}", f"ringlog_form_{port}"

    async def session_of(self, request: Request) -> Session | None:
        """Return the request's session, or None if the browser has to log in."""
        return await run_in_threadpool(self._logins.session_of, self._token_of(request))

    def redirect(self, request: Request) -> Response:
        """Send the browser to the login page, from which it returns to the requested one."""
        path, query = request.scope["raw_path"].decode("latin-1"), request.url.query
        wanted = f"{path}?{query}" if query else path
        return RedirectResponse(url("login", next=None if wanted == "/" else wanted), 303)

    def form(
        self, request: Request, status: int = 200, cause: str = "", hint: str = ""
    ) -> Response:
        """Show the login form. Its CSRF token is also in a cookie, as there is no session yet."""
        token = request.cookies.get(self._form_cookie, "")
        if not re.fullmatch(r"[\w-]{43}", token, re.ASCII):
            token = secrets.token_urlsafe()
        action = url("login", next=request.query_params.get("next"))
        html = TEMPLATES.get_template("login.html").render(
            csrf_token=token, action=action, cause=cause, hint=hint
        )
        return _with_cookie(request, HTMLResponse(html, status), self._form_cookie, token)

    async def log_in(self, request: Request) -> Response:
        """Show the form, or check the key file in it and begin a session."""
        wanted = request.query_params.get("next", "/")
        onward = RedirectResponse(wanted if _OWN_PATH.fullmatch(wanted) else "/", 303)
        if request.method != "POST":
            return onward if await self.session_of(request) else self.form(request)
        form = await checked_upload(request, request.cookies.get(self._form_cookie, ""))
        address = address_of(request)
        try:
            token, session = await run_in_threadpool(
                self._logins.log_in, form.get("key_file", b""), address
            )
        except AuthenticationFailed:
            hint = "The key was removed or replaced, or it belongs to another cluster."
            return self.form(request, 403, "the brokers do not accept this key file", hint)
        except RinglogError as error:
            return self.form(request, 503 if error.retriable else 400, error.cause, error.hint)
        await run_in_threadpool(self._logins.log_out, self._token_of(request))
        log.info("%s@%s: Logged in.", session.user, address)
        if page := _page_of_download(onward.headers["location"]):
            # A browser stays on its page when it gets a file, so it would still show this form.
            text = "You are logged in. Nothing has been downloaded yet: start that again here."
            onward = RedirectResponse(session.announce(Outcome(text, page)), 303)
        return _with_cookie(request, onward, self._session_cookie, token)

    async def log_out(self, request: Request) -> Response:
        """End the session."""
        response = RedirectResponse("/login", 303)
        if (session := await self.session_of(request)) is not None:
            await checked_form(request, session.csrf_token)
            await run_in_threadpool(self._logins.log_out, self._token_of(request))
            response.delete_cookie(self._session_cookie)
        return response

    def _token_of(self, request: Request) -> str:
        return request.cookies.get(self._session_cookie, "")


def _page_of_download(address: str) -> str:
    """Return the page that offers the download at an address, or "" if it is no download."""
    path, _, query = address.partition("?")
    fields = dict(parse_qsl(query))
    if found := re.fullmatch("(/topics/[^/]+)/download", path):
        page = f"{found[1]}/search" if "text" in fields else found[1]
        return f"{page}?{urlencode(fields)}"
    return path if "download" in fields else ""


def address_of(request: Request) -> str:
    """Return the IP address of the browser."""
    return request.client.host if request.client else "unknown"


def _with_cookie(request: Request, response: Response, name: str, value: str) -> Response:
    # Behind a proxy that ends TLS, only the Origin header may show that the browser uses HTTPS.
    is_https = request.url.scheme == "https" or request.headers.get("origin", "")[:6] == "https:"
    response.set_cookie(name, value, secure=is_https, httponly=True, samesite="lax")
    return response
