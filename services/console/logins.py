"""Who is logged in to the console.

A user logs in with their key file, and gets clients of their own that use this key. The brokers
therefore enforce all rights, and the console needs no key itself. Keys stay in memory, and the
browser keeps only a random token.

Until the brokers first ask for a key, all visitors share one session that has none.
"""

import secrets
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass

from ringlog.broker.runtime.audit import AuditLog
from ringlog.client import AuthenticationFailed, Credentials, InvalidArgument, RinglogError
from ringlog.client.errors import Busy
from ringlog.services.console.clients import Clients
from ringlog.services.console.overview import Monitor
from ringlog.services.console.visit import Session

IDLE_S = 30 * 60
LIFETIME_S = 12 * 3600
MAX_SESSIONS = 100
MAX_SESSIONS_PER_USER = 5
MAX_CONCURRENT_LOGINS = 4


@dataclass
class _Login:
    session: Session
    resources: ExitStack
    began_s: float
    used_s: float


class Logins:
    """The sessions of one console, by token. It is thread-safe."""

    def __init__(
        self,
        clients: Clients,
        *,
        read_only: bool,
        refresh_s: float,
        is_required: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`clients` have no key, and stay open until the caller closes them."""
        self._clients = clients
        self._read_only = read_only
        self._refresh_s = refresh_s
        self._clock = clock
        self._lock = threading.Lock()
        self._attempts = threading.Semaphore(MAX_CONCURRENT_LOGINS)
        self._audit = AuditLog(lambda: int(1000 * clock()))
        self._logins: dict[str, _Login] = {}
        self._shared = None if is_required else self._begin(clients, "", ExitStack())

    def session_of(self, token: str) -> Session | None:
        """Return the session of a browser's token, or None if the browser has to log in."""
        if (shared := self._shared) is not None:
            if not _is_refused(shared.session):
                return shared.session
            self._stop_sharing()
        login = self._logins.get(token)
        if login is None or self._has_ended(login):
            self.log_out(token)
            return None
        login.used_s = self._clock()
        return login.session

    def log_in(self, key_file: bytes, address: str) -> tuple[str, Session]:
        """Check a key file with the brokers, and return a new token and its session.

        Raises:
            RinglogError: The file is not valid, or the brokers refuse it or do not respond.
        """
        if not self._attempts.acquire(blocking=False):
            raise Busy("too many logins are in progress", hint="try again in a moment")
        try:
            with ExitStack() as resources:
                clients = self._clients.with_key(Credentials.parse(key_file))
                resources.enter_context(closing(clients))
                if not (user := clients.admin.whoami()):
                    raise InvalidArgument(
                        "the brokers do not require keys, so they cannot tell who you are",
                        hint="start them with --broker-key",
                    )
                self._make_room(user)
                login = self._begin(clients, user, resources.pop_all())
        except RinglogError as error:
            with self._lock:
                self._audit.login_failed("console", address, error.cause)
            raise
        finally:
            self._attempts.release()
        self._logins[token := secrets.token_urlsafe()] = login
        return token, login.session

    def log_out(self, token: str) -> None:
        """End a session and close its connections. Does nothing for an unknown token."""
        if (login := self._logins.pop(token, None)) is not None:
            login.resources.close()

    def expire(self) -> None:
        """End the sessions that are too old or idle, or whose key the brokers refuse."""
        if self._shared is not None and _is_refused(self._shared.session):
            self._stop_sharing()
        for token, login in self._logins.copy().items():
            if self._has_ended(login):
                self.log_out(token)

    def end_streams(self) -> None:
        """End the live tails, so that the server can stop."""
        for login in filter(None, (self._shared, *self._logins.copy().values())):
            login.session.closed.set()

    def close(self) -> None:
        """End all sessions."""
        self._stop_sharing()
        for token in self._logins.copy():
            self.log_out(token)

    def _begin(self, clients: Clients, user: str, resources: ExitStack) -> _Login:
        session = Session(clients, Monitor(clients.admin), self._read_only, user)
        resources.enter_context(session.monitor.refreshing(self._refresh_s))
        resources.callback(session.closed.set)
        return _Login(session, resources, self._clock(), self._clock())

    def _make_room(self, user: str) -> None:
        own = [token for token, one in self._logins.copy().items() if one.session.user == user]
        for token in own[: 1 - MAX_SESSIONS_PER_USER]:
            self.log_out(token)
        if len(self._logins) >= MAX_SESSIONS:
            raise Busy(f"the console already has {MAX_SESSIONS} sessions", hint="try again later")

    def _stop_sharing(self) -> None:
        with self._lock:
            shared, self._shared = self._shared, None
        if shared is not None:
            shared.resources.close()
            self._clients.close()  # or the brokers would log its attempts to connect for ever

    def _has_ended(self, login: _Login) -> bool:
        now_s = self._clock()
        is_old = now_s - login.used_s >= IDLE_S or now_s - login.began_s >= LIFETIME_S
        return is_old or _is_refused(login.session)


def _is_refused(session: Session) -> bool:
    try:
        session.monitor.latest()
    except RinglogError as error:
        return isinstance(error, AuthenticationFailed)
    return False
