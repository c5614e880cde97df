"""Turn keys, values and headers into text for display: JSON, plain text or a hex dump."""

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

import msgspec

PART_LENGTH = 32 * 1024
"""The characters of text, or four times the bytes of a hex dump, on one page."""
_LINE_LENGTH = 160
_MAX_JSON_BYTES = 1 << 20
_MAX_JSON_DEPTH = 32
"""Indentation multiplies the size of deeply nested JSON, so that is shown unformatted."""

_STRING = r'"(?:[^"\\\n]|\\.)*+"?'
_ESCAPE = re.compile(r"\\\\|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\u[0-9a-fA-F]{4}")
_HEX_BYTES = re.compile(r" *([0-9a-f]{2}( +|$))+")
_TOKEN = re.compile(
    rf"(?P<name>{_STRING}(?=:))|(?P<string>{_STRING})|(?P<literal>[-\w.+]+)|(?P<plain>[^-\w\"]+)"
)


class Payload(NamedTuple):
    """One part of a key or value. `kind` is `JSON`, `text`, `binary` or `null`."""

    kind: str
    text: str
    part: int = 1
    parts: int = 1

    def tokens(self) -> Iterator[tuple[str, str]]:
        """Yield (class, text) pairs for syntax highlighting."""
        if self.kind != "JSON":
            yield "plain", self.text
            return
        for token in _TOKEN.finditer(self.text):
            yield token.lastgroup or "plain", token[0]


def payload(data: bytes | None, part: int = 1, length: int = PART_LENGTH) -> Payload:
    """Return one part of `data`. JSON is only indented, so its numbers and keys are unchanged."""
    if data is None:
        return Payload("null", "null")
    try:
        text = data.decode()
    except UnicodeDecodeError:
        start, part, parts = _locate(len(data), part, length // 4)
        offsets = range(start, min(len(data), start + length // 4), 16)
        return Payload("binary", "\n".join(_hex_line(data, at) for at in offsets), part, parts)
    formatted = _formatted_json(text)
    text = unescaped(formatted or text)
    start, part, parts = _locate(len(text), part, length)
    shown = visible(text[start : start + length], keep="\n\t")
    return Payload("JSON" if formatted else "text", shown, part, parts)


def one_line(data: bytes | None) -> str:
    """Return the start of `data` as one line of text."""
    if data is None:
        return "null"
    is_escaped = len(data) <= _MAX_JSON_BYTES and b"\\u" in data[: 12 * _LINE_LENGTH]
    start = data if is_escaped else data[: 4 * _LINE_LENGTH + 4]
    text = unescaped(start.decode(errors="backslashreplace"))
    return visible(text[:_LINE_LENGTH]) + "…" * (len(text) > _LINE_LENGTH)


def is_key(data: bytes | None, wanted: str) -> bool:
    """Return True if `wanted` is the whole of `data`, as stored or as any page shows it."""
    if data is None:
        return False
    if wanted in {one_line(data), data.decode(errors="backslashreplace")}:
        return True
    if " " not in wanted:  # indented JSON and hex dumps have spaces, and are slow to make
        return False
    shown = payload(data)
    if shown.kind == "binary" and wanted.strip() == data.hex(" "):
        return True
    return shown.kind != "text" and wanted.split() == shown.text.split()


def contains(data: bytes | None, wanted: str) -> bool:
    """Return True if `data` has the case-folded `wanted`, as stored or as any page shows it."""
    data = data or b""
    stored = data.decode(errors="backslashreplace" if "\\" in wanted else "replace")
    text = unescaped(stored)
    if wanted in stored.casefold() or (text is not stored and wanted in text.casefold()):
        return True
    # The page adds only white space and escapes. Formatting is slow, so rule most records out.
    if " " not in wanted and "\\" not in wanted:
        return False
    if "\ufffd" in stored and _HEX_BYTES.fullmatch(wanted) and wanted.strip() in data.hex(" "):
        return True
    if "\\" in wanted and wanted in visible(text).casefold():
        return True
    escaped = visible(text, keep="\n\t") if "\\" in wanted else text
    if "".join(wanted.split()) not in "".join(escaped.casefold().split()):
        return False
    shown = visible(_formatted_json(text) or text, keep="\n\t")
    return wanted in shown.casefold().replace("\n", " ")  # as a text field pastes line breaks


def unescaped(text: str) -> str:
    """Replace the escapes of printable non-ASCII characters, if `text` is JSON."""
    if "\\u" not in text:
        return text
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return text
    return _ESCAPE.sub(lambda escape: _character(escape[0]), text)


@lru_cache(maxsize=8_192)
def _character(escape: str) -> str:
    character: str = json.loads(f'"{escape}"')
    return character if character.isprintable() and not character.isascii() else escape


def visible(text: str, keep: str = "") -> str:
    """Escape invisible characters, including those that reverse the direction of text."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in keep else repr(c)[1:-1] for c in text)


def _locate(total: int, part: int, length: int) -> tuple[int, int, int]:
    """Return the start and number of the nearest part that exists, and the number of parts."""
    parts = max(1, -(-total // length))
    part = min(max(1, part), parts)
    return (part - 1) * length, part, parts


def _hex_line(data: bytes, at: int) -> str:
    line = data[at : at + 16]
    text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in line)
    return f"{at:08x}  {line.hex(' '):47}  {text}"


def _formatted_json(text: str) -> str:
    """Return an indented JSON object or array, or an empty string for anything else."""
    if len(text) > _MAX_JSON_BYTES or not text.lstrip().startswith(("{", "[")):
        return ""
    brackets = re.findall(r"[][{}]", re.sub(_STRING, "", text))
    if max(accumulate(1 if one in "[{" else -1 for one in brackets)) > _MAX_JSON_DEPTH:
        return ""
    try:
        return msgspec.json.format(text, indent=2)
    except msgspec.DecodeError:
        return ""
