"""What a page's code sees of one request: its fields, the user's clients and the templates."""

import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from typing import NamedTuple, Self
from urllib.parse import quote, unquote, urlencode

import jinja2
from starlette.responses import HTMLResponse

from ringlog import __version__
from ringlog.client import InvalidArgument, RinglogError
from ringlog.registry.access import SUPERUSERS
from ringlog.services.console import (
    diagnosis,
    findings,
    inspection_text,
    lag_text,
    overview,
    payloads,
)
from ringlog.services.console.clients import Clients
from ringlog.services.console.rights import Rights
from ringlog.storage.shell import shell_command
from ringlog.storage.suggestions import for_named_cluster

PAGE_ROWS = 50


@dataclass
class Session:
    """Everything that belongs to a user. Without a login, all visitors share one session."""

    clients: Clients
    monitor: overview.Monitor
    read_only: bool
    user: str
    """The name that the brokers know the user by, or empty without a login."""
    csrf_token: str = field(default_factory=secrets.token_urlsafe)
    closed: threading.Event = field(default_factory=threading.Event)
    outcomes: deque[tuple[str, Outcome]] = field(default_factory=lambda: deque(maxlen=50))
    """Recent outcomes by id. The page after a change names one, so a link cannot forge its text."""

    def announce(self, outcome: Outcome) -> str:
        """Keep an outcome, and return the address of the page that shows it."""
        name = secrets.token_urlsafe(6)
        self.outcomes.append((name, outcome))
        separator = "&" if "?" in outcome.location else "?"
        return f"{outcome.location}{separator}outcome={name}"


class Outcome(NamedTuple):
    """The result of a change: what happened, and the page to show next."""

    text: str
    location: str
    warnings: Sequence[str] = ()
    level: findings.Level = "ok"

    @classmethod
    def unchanged(cls, why: str, location: str, warnings: Sequence[str] = ()) -> Self:
        """Return the result of a request that had nothing to do."""
        return cls(f"Nothing changed: {why}.", location, warnings, "warn")


@dataclass(frozen=True)
class Page[T]:
    """One page of a long list. `field` is the query parameter that holds its number."""

    rows: Sequence[T]
    number: int
    pages: int
    total: int
    field: str


@dataclass
class Visit:
    """One request. `fields` holds its query parameters, form fields and path parameters."""

    session: Session
    path: str
    query: Mapping[str, str]
    fields: Mapping[str, str]
    form: Mapping[str, str]
    """The fields that were submitted for a change."""
    error: RinglogError | None = None
    """An error to show above the page, which keeps what the user typed."""

    def __post_init__(self) -> None:
        self.clients = self.session.clients
        self.admin = self.session.clients.admin
        self._began_s = time.monotonic()

    @property
    def schema_problem(self) -> str:
        """Why a record could not be decoded during this request, or an empty string."""
        return self.clients.schema_problem(self._began_s)

    @property
    def outcome(self) -> Outcome | None:
        """The result of the change that has led to this page."""
        return dict(self.session.outcomes.copy()).get(self.text("outcome"))

    def text(self, name: str) -> str:
        """Return a field without surrounding spaces, or an empty string."""
        return self.fields.get(name, "").strip()

    def number(self, name: str) -> int | None:
        """Return a field that is a whole number, or None if it is empty."""
        return whole_number(self.text(name), name) if self.text(name) else None

    def required_number(self, name: str) -> int:
        """Return a field that must be a whole number."""
        return whole_number(self.text(name), name)

    def time_ms(self, name: str) -> int:
        """Return a field that is a date and time. It is in UTC unless it names a zone."""
        try:
            moment = datetime.fromisoformat(self.text(name))
        except ValueError:
            raise InvalidArgument(
                f"{self.text(name)!r} is not a time", hint="enter one such as 2026-01-31T08:00"
            ) from None
        return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))

    def require_confirmation(self, name: str) -> None:
        """Raise InvalidArgument unless the user typed `name` into the confirmation field."""
        if self.text("confirm") != name:
            raise InvalidArgument("nothing was deleted", hint=f"type {name} to confirm")

    def page[T](self, rows: Sequence[T], name: str = "page", size: int = PAGE_ROWS) -> Page[T]:
        """Return the page of `rows` that the field `name` asks for, or the nearest one."""
        pages = max(1, -(-len(rows) // size))
        number = min(max(1, self.number(name) or 1), pages)
        return Page(rows[(number - 1) * size : number * size], number, pages, len(rows), name)

    def link(self, **changes: object) -> str:
        """Return this page's address with changed query parameters. None removes one."""
        segments = map(unquote, self.path.split("/")[1:])
        return url(*segments, **{**self.query, "outcome": None, **changes})

    def refusal(self, href: str = "") -> str:
        """Return why the user may not make the change at `href` or on this page, or ""."""
        if self.session.read_only:
            return "This console is read-only."
        if not self.session.user or self.session.user in SUPERUSERS:
            return ""
        path = unquote(href.partition("?")[0]) or self.path
        missing = self._rights.missing([unquote(one) for one in path.split("/")[1:]])
        return missing and f"You need the right to {missing}."

    @cached_property
    def _rights(self) -> Rights:
        return Rights.of(self.admin.list_acls(self.session.user), self.session.monitor.latest())

    def render(self, template: str, **values: object) -> HTMLResponse:
        """Render a page."""
        try:
            summary = self.session.monitor.latest()
        except RinglogError:
            summary = None
        html = TEMPLATES.get_template(f"{template}.html").render(
            values, visit=self, overview=summary, outcome=self.outcome
        )
        return HTMLResponse(html)


def whole_number(text: str, what: str) -> int:
    """Parse a number that is zero or more. Raise InvalidArgument, naming `what`."""
    if not (text.isascii() and text.isdecimal() and len(text) <= 18):
        problem = f"cannot be {text!r}" if text else "is missing"
        hint = "enter a whole number, 0 or more"
        raise InvalidArgument(f"{what.replace('_', ' ')} {problem}", hint=hint)
    return int(text)


def parse_offsets(text: str) -> dict[int, int]:
    """Parse `PARTITION=OFFSET` pairs that are separated by commas or spaces."""
    pairs = [pair.partition("=") for pair in text.replace(",", " ").split()]
    if not all(equals for _, equals, _ in pairs):
        raise InvalidArgument(f"{text!r} is not a list of offsets", hint="for example 0=150, 1=90")
    offsets = {whole_number(p, "partition"): whole_number(at, "offset") for p, _, at in pairs}
    if len(offsets) < len(pairs):
        raise InvalidArgument(f"{text!r} names a partition twice", hint="give each one offset")
    return offsets


def offsets_text(offsets: Mapping[int, int]) -> str:
    """Format offsets for `parse_offsets`."""
    return ",".join(f"{partition}={offset}" for partition, offset in offsets.items())


def url(*segments: object, **query: object) -> str:
    """Build an address within the console. Query parameters that are None are left out."""
    # Quote twice: the router decodes a path before it splits it, and a group id may have slashes.
    path = "/" + "/".join(quote(quote(str(segment), safe="")) for segment in segments)
    given = {name: value for name, value in query.items() if value is not None}
    return f"{path}?{urlencode(given)}" if given else path


def _time_text(time_ms: int) -> str:
    try:
        moment = datetime.fromtimestamp(time_ms / 1000, UTC)
    except ValueError, OverflowError, OSError:
        return f"{time_ms} ms"
    return f"{moment:%Y-%m-%d %H:%M:%S}" if time_ms >= 0 else "none"


def _without_markdown(text: str) -> str:
    """Remove the links and code marks of a help text that the manual also shows."""
    return re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", text).replace("`", "")


TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("ringlog.services.console"),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    auto_reload=False,
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.globals.update(shell_command=shell_command, url=url, version=__version__)
TEMPLATES.filters.update(
    broker_state=overview.broker_state,
    catch_up=lag_text.catch_up_text,
    has_readable_lag=diagnosis.has_readable_lag,
    key_text=inspection_text.key_text,
    next_try=inspection_text.next_try_text,
    process=inspection_text.process_text,
    state_text=inspection_text.state_text,
    totals=inspection_text.totals_text,
    lag=lag_text.records_text,
    seconds=lag_text.seconds_text,
    for_named_cluster=for_named_cluster,
    compact=overview.compact,
    number=lambda number: "?" if number is None or number < 0 else f"{number:,}",
    plural=findings.plural,
    size=lambda size_bytes: "?" if size_bytes < 0 else overview.size_text(size_bytes),
    time=_time_text,
    visible=payloads.visible,
    without_markdown=_without_markdown,
)
