"""Split a JSON document into its array's items, holding little more than one of them in memory."""

import json
import re
from collections.abc import Callable, Iterator

import msgspec

from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.services.files.blocks import Block
from ringlog.services.files.formats.lines import BLOCK_ROWS, CHUNK_BYTES, line_error

_TOKEN = re.compile(r"[^ \t\r\n]")
_STRING_OR_SPACE = re.compile(rb'("(?:[^"\\]++|\\.)*+")|\s+')
_CUT_TOKEN_LENGTH = 16
"""What happens this close to the end of the buffer may come from a token that is cut in two."""
_scan = json.JSONDecoder(parse_int=str, parse_float=str).raw_decode


class JsonArray:
    """Reads one input. Items lose the spaces between their tokens, and are otherwise unchanged."""

    def __init__(
        self, utf8: Iterator[bytes], check_size: Callable[[int, int], None], *, needs_array: bool
    ) -> None:
        """`check_size` takes an item's number and size, and raises if that is too large to send.

        Unless the input `needs_array`, any other JSON values are its items, as jq prints them.
        """
        self._needs_array = needs_array
        self._texts = (chunk.decode(errors="surrogateescape") for chunk in utf8 if chunk)
        self._check_size = check_size
        self._text = ""
        self._at = 0
        self._number = 0

    def blocks(self) -> Iterator[Block]:
        """Yield all items. Those before an error are yielded before it is raised."""
        first = 1
        items: list[bytes] = []
        size_bytes = 0
        failure = None
        try:
            for item in self._items():
                items.append(item)
                size_bytes += len(item)
                if len(items) == BLOCK_ROWS or size_bytes >= CHUNK_BYTES:
                    yield Block(range(first, first + len(items)), items)
                    first += len(items)
                    items = []
                    size_bytes = 0
        except RinglogError as error:
            failure = error
        if items:
            yield Block(range(first, first + len(items)), items)
        if failure is not None:
            raise failure

    def _items(self) -> Iterator[bytes]:
        if self._peek() == "[":
            yield from self._array_items()
        elif self._needs_array and self._peek():
            raise InvalidArgument(
                "the input is not a JSON array",
                hint="use --format jsonl for JSON lines; for an array inside an object, pipe in "
                "the output of: jq -c '.FIELD[]' FILE",
            )
        while self._peek():
            self._number += 1
            item = self._item()
            if self._peek() not in {"", "{"}:
                raise self._invalid(f"is followed by {self._peek()!r}, so the input is not JSON")
            yield item

    def _array_items(self) -> Iterator[bytes]:
        self._at += 1
        following = self._peek()
        while following != "]":
            self._number += 1
            item = self._item()
            # Checked first, since a number at the end of a cut file may lack digits.
            if (following := self._peek()) not in {",", "]"}:
                found = repr(following) if following else "the end of the input"
                raise self._invalid(f"is followed by {found}, and not by ',' or ']'")
            yield item
            if following == ",":
                self._at += 1
        self._at += 1
        if self._peek():
            raise InvalidArgument(
                "the input continues after its JSON array", hint="put each array in its own file"
            )

    def _peek(self) -> str:
        """Skip spaces, and return the next character, or "" at the end."""
        while (found := _TOKEN.search(self._text, self._at)) is None:
            self._at = len(self._text)
            if not self._read_more():
                return ""
        self._at = found.start()
        return found[0]

    def _item(self) -> bytes:
        self._peek()
        while True:
            near_end = len(self._text) - _CUT_TOKEN_LENGTH
            try:
                _, end = _scan(self._text, self._at)
            except json.JSONDecodeError as error:
                may_be_cut = error.pos > near_end or error.msg.startswith("Unterminated")
                if not (may_be_cut and self._read_more()):
                    raise self._invalid(f"is not valid JSON ({error.msg})") from None
            except RecursionError:
                raise self._invalid("is nested too deeply") from None
            else:
                if end <= near_end or not self._read_more():
                    item = self._text[self._at : end]
                    self._at = end
                    return _compact(item.encode(errors="surrogateescape"))

    def _read_more(self) -> bool:
        """At least double the unread text, so that scanning a long item again stays linear."""
        rest = self._text[self._at :]
        self._check_size(self._number, len(rest))
        more = ""
        while len(more) <= len(rest) and (text := next(self._texts, "")):
            more += text
        if more:
            self._text = rest + more
            self._at = 0
        return bool(more)

    def _invalid(self, problem: str) -> InvalidArgument:
        hint = "check that the file is complete, and has no comment, trailing comma or other text"
        return line_error(self._number, problem, hint, "item")


def _compact(item: bytes) -> bytes:
    try:
        return msgspec.json.format(item, indent=-1)
    except msgspec.DecodeError, RecursionError:  # it has NaN, or half of a surrogate pair
        return _STRING_OR_SPACE.sub(rb"\1", item)
