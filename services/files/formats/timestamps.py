"""Convert the text in the field that `ringlog produce --timestamp-field` names."""

import re
import time
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.arguments import MIN_TIMESTAMP_MS

UNITS_MS = {"s": Decimal(1000), "ms": Decimal(1), "us": Decimal("1e-3"), "ns": Decimal("1e-6")}
_NUMBER = re.compile(r"[-+]?\d{1,30}(\.\d*)?([eE][-+]?\d\d?)?")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_YEAR_2500_MS = 16_725_225_600_000
"""A larger number is in another unit, or is a date such as 20260131080000."""
_MAX_DIGITS = 20
"""Those of the year 2500 in nanoseconds."""
_FORMAT_HINT = (
    "give --timestamp-format, which is s, ms, us, ns or a pattern such as '%d.%m.%Y %H:%M'"
)
_SPREADSHEET_DAYS = range(25_569, 73_051)
"""The years 1970 to 2099, in days since 1899-12-30."""
_MONTH_NAMES = (
    "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)
_MONTHS = {
    spelling: str(number)
    for number, name in enumerate(_MONTH_NAMES.split(), 1)
    for spelling in (name, name[:3], name[:4])
}
_WEEKDAY = r"(?:(?:MON|TUE|WED|THU|FRI|SAT|SUN)[A-Z]*,? )?"
_YEAR = r"(?P<year>\d{4})"
_MONTH = r"(?P<month>[A-Z]{3,9})\.?"
_DAY = r"(?P<day>\d\d?)(?:ST|ND|RD|TH)?"
_CLOCK = (
    r"(?:(?:,? |T|:)(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?)(?: ?(?P<half>AM|PM))?"
    r"(?: ?(?P<zone>Z|UTC|GMT|[-+]\d\d(?::?\d\d)?))?)?"
)
_SPELLINGS = (
    rf"{_YEAR}[-/.](?P<month>\d\d?|[A-Z]{{3,9}})[-/.]{_DAY}{_CLOCK}",
    rf"{_WEEKDAY}{_DAY}\.?[-/ ]?{_MONTH},?[-/ ]?{_YEAR}{_CLOCK}",
    rf"{_WEEKDAY}{_MONTH}[- ]{_DAY},?[- ]{_YEAR}{_CLOCK}",
    rf"{_WEEKDAY}{_MONTH} {_DAY}{_CLOCK} {_YEAR}",
)
"""Each has one meaning for every date. 13/03/2024 has one too, but the row after it may not."""


class TimeParser:
    """Reads unambiguous dates and Unix milliseconds, or else the unit or pattern in `form`."""

    def __init__(self, form: str | None, zone: str | None, clock_change: str | None) -> None:
        """`clock_change` chooses the offset from "before" or "after". Raises InvalidArgument."""
        self._form = form
        self._pattern = None if form in UNITS_MS else form
        self._clock_change = clock_change
        if self._pattern is not None:
            _check_pattern(self._pattern)
        try:
            self._zone = None if zone is None else UTC if zone == "UTC" else ZoneInfo(zone)
        except ZoneInfoNotFoundError, ValueError, OSError:
            hint = "for example UTC or Europe/Berlin"
            raise InvalidArgument(f"unknown --timestamp-zone {zone!r}", hint=hint) from None

    def parse_all(self, cells: Iterable[str]) -> list[int]:
        """Like `parse` for each cell. The usual spellings are checked for all cells together."""
        texts = list(map(str.strip, cells))
        times = None
        if self._pattern is None and texts and all(texts):
            times = self._whole_numbers(texts) or self._iso_times(texts)
        return times or list(map(self.parse, texts))

    def _whole_numbers(self, texts: list[str]) -> list[int] | None:
        if not "".join(texts).isdecimal() or max(map(len, texts)) > _MAX_DIGITS:
            return None
        factor, divisor = UNITS_MS[self._form or "ms"].as_integer_ratio()
        times = [int(text) * factor // divisor for text in texts]
        return times if self._is_likely(min(times)) and self._is_likely(max(times)) else None

    def _iso_times(self, texts: list[str]) -> list[int] | None:
        joined = "".join(texts)
        if joined != joined.upper() or "U" in joined:  # `_moment` would change such a text
            return None
        try:
            moments = list(map(datetime.fromisoformat, texts))
            is_utc_implied = self._zone is UTC and moments[0].tzinfo is None
            epoch = _EPOCH.replace(tzinfo=None) if is_utc_implied else _EPOCH
            times = [(moment - epoch) // _MILLISECOND for moment in moments]
        except ValueError, TypeError:  # the latter if only one side of the `-` has a zone
            return None
        # Without a hyphen after the year, as in 20260131, the text may count as a number.
        if {text[4] for text in texts} != {"-"} or min(times) < 0:
            return None
        return times

    def _is_likely(self, time_ms: int) -> bool:
        return (0 if self._form else MIN_TIMESTAMP_MS) <= time_ms < _YEAR_2500_MS

    def parse(self, text: str) -> int:
        """Return Unix milliseconds. Raises ValueError, whose text says what to do."""
        text = text.strip()
        if not text:
            raise ValueError("every row needs a time")
        if self._pattern is None and _NUMBER.fullmatch(text):
            time_ms = int(Decimal(text) * UNITS_MS[self._form or "ms"])
            if not self._is_likely(time_ms):
                if time_ms in _SPREADSHEET_DAYS:
                    day = _EPOCH + timedelta(days=time_ms - _SPREADSHEET_DAYS.start)
                    raise ValueError(
                        f"that looks like a spreadsheet's day number for {day:%Y-%m-%d}; format "
                        "the column as a date such as that one, and export it again"
                    )
                unit = self._form or "ms"
                raise ValueError(f"that is not a likely Unix time in {unit}, so {_FORMAT_HINT}")
            return time_ms
        moment = self._moment(text)
        if moment.tzinfo is None:
            moment = self._with_zone(moment)
        if moment < _EPOCH:
            raise ValueError("a record's time cannot be before 1970")
        return (moment - _EPOCH) // _MILLISECOND

    def _moment(self, text: str) -> datetime:
        try:
            if self._pattern is not None:
                return datetime.strptime(text, self._pattern)  # noqa: DTZ007 the caller adds a zone
            return datetime.fromisoformat(text.upper().replace(" UTC", "Z"))
        except ValueError:
            if self._pattern is not None:
                raise ValueError(f"--timestamp-format is {self._pattern!r}") from None
        if moment := _spelled(" ".join(text.upper().split())):
            return moment
        if re.match(r"\d\d?[-/.]\d\d?[-/.]\d\d", text):
            raise ValueError(f"the day or the month could come first, so {_FORMAT_HINT}")
        raise ValueError(f"for a time that is not ISO 8601, {_FORMAT_HINT}")

    def _with_zone(self, local: datetime) -> datetime:
        if self._zone is None:
            raise ValueError("it has no zone, so give --timestamp-zone, such as UTC or Europe/Rome")
        moment = local.replace(tzinfo=self._zone, fold=self._clock_change == "after")
        if not self._clock_change and moment.utcoffset() != moment.replace(fold=1).utcoffset():
            raise ValueError(
                "a clock change repeats or skips that time, so choose its offset with "
                "--clock-change before or after"
            )
        return moment


def _spelled(text: str) -> datetime | None:
    """Read a time in one of `_SPELLINGS`, with English names whatever the locale."""
    found = next(filter(None, (re.fullmatch(one, text) for one in _SPELLINGS)), None)
    if found is None:
        return None
    hour = int(found["hour"] or 0)
    if found["half"]:
        if not 1 <= hour <= 12:
            return None
        hour = hour % 12 + (12 if found["half"] == "PM" else 0)
    month = _MONTHS.get(found["month"], found["month"])
    zone = "Z" if found["zone"] in {"UTC", "GMT"} else found["zone"] or ""
    day = f"{found['year']}-{month:0>2}-{found['day']:0>2}"
    try:
        return datetime.fromisoformat(f"{day}T{hour:02}{found['rest'] or ':00'}{zone}")
    except ValueError:
        return None


def _check_pattern(pattern: str) -> None:
    sample = datetime(2026, 1, 31, tzinfo=UTC)
    try:
        has_year = time.strptime(sample.strftime(pattern), pattern).tm_year == sample.year
    except ValueError, re.error:
        has_year = False
    if not has_year:
        raise InvalidArgument(
            f"{pattern!r} is neither a unit nor a valid pattern with a year", hint=_FORMAT_HINT
        )
