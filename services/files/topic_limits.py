"""Find the records that a topic would refuse, before any record is sent.

When a broker refuses a record, the records behind it are already on their way. No `--skip` could
then continue the input without a repeat.
"""

import time
from collections.abc import Callable, Mapping
from functools import cached_property

from ringlog.client.errors import BatchTooLarge, InvalidRecord, InvalidTimestamp
from ringlog.client.producer.bulk import Records
from ringlog.services.files.blocks import Block, Rows
from ringlog.services.files.formats.lines import SMALL_BYTES
from ringlog.services.files.json_records import Content
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import MAX_TIMESTAMP, record_size

_MAX_FRAMING_BYTES = 64
"""More than the lengths and offsets of a record take."""


class TopicLimits:
    """The limits of one topic. They are asked for when the first row is parsed."""

    def __init__(
        self,
        config: Callable[[], Mapping[str, str]],
        size_limit: Callable[[], int],
        headers: tuple[tuple[str, bytes], ...],
        *,
        compresses: bool,
    ) -> None:
        """`config` returns the topic's settings, if known, and `size_limit` the broker's limit."""
        self._ask_for_config = config
        self._size_limit = size_limit
        self._headers = headers
        self._compresses = compresses

    def applied_to(self, rows: Rows) -> Rows:
        """Return the same rows, where parsing also fails for a record outside the limits."""

        def parse_row(number: int, row: bytes, detail: object) -> Content:
            content = rows.parse_row(number, row, detail)
            self._check(f"the record in line or row {number} of the input", content)
            return content

        def parse_block(block: Block) -> Records | None:
            records = rows.parse_block(block)
            return records if records is not None and self._surely_fit(records) else None

        return Rows(rows.blocks, parse_row, parse_block)

    @cached_property
    def _config(self) -> Mapping[str, str]:
        return self._ask_for_config()

    @cached_property
    def _topic_bytes(self) -> int:
        """The limit applies after compression, so only the broker can judge a compressed record."""
        limit = None if self._compresses else self._config.get("max.message.bytes")
        return int(limit or 1 << 62)

    @cached_property
    def _needs_keys(self) -> bool:
        return "compact" in self._config.get("cleanup.policy", "")

    def _times(self) -> range:
        if self._config.get("message.timestamp.type") != "CreateTime":
            return range(MAX_TIMESTAMP + 1)
        now_ms = int(time.time() * 1000)
        return range(
            now_ms - int(self._config["message.timestamp.before.max.ms"]),
            now_ms + int(self._config["message.timestamp.after.max.ms"]) + 1,
        )

    def _surely_fit(self, records: Records) -> bool:
        longest = [max(filter(None, one), key=len, default=b"") for one in records[:2]]
        size_bytes = record_size(longest[1], longest[0], self._headers) + _MAX_FRAMING_BYTES
        if HEADER_SIZE + size_bytes > min(self._topic_bytes, SMALL_BYTES) or any(records.headers):
            return False
        if self._needs_keys and None in records.keys:
            return False
        if records.timestamps[0] is None:  # a block that is parsed at once has all times or none
            return True
        times = self._times()
        return min(records.timestamps) in times and max(records.timestamps) in times

    def _check(self, record: str, content: Content) -> None:
        key, value, headers, time_ms = content
        size_bytes = HEADER_SIZE + record_size(value, key, headers + self._headers)
        limit = self._topic_bytes
        if size_bytes > SMALL_BYTES:
            limit = min(limit, self._size_limit())
        if size_bytes > limit:
            raise BatchTooLarge(
                f"{record} needs {size_bytes} bytes, but the limit is {limit}",
                hint="raise max.message.bytes of the topic and max_message_bytes of the brokers",
            )
        if key is None and self._needs_keys:
            raise InvalidRecord(
                f"{record} has no key, but the topic is compacted",
                hint="set keys with --key, --key-separator or --key-field, or with `key` in JSON",
            )
        if time_ms is not None and time_ms not in (times := self._times()):
            side, setting = ("future", "after") if time_ms >= times.stop else ("past", "before")
            raise InvalidTimestamp(
                f"{record} has the timestamp {time_ms}, which is too far in the {side}",
                hint=f"correct it, or raise message.timestamp.{setting}.max.ms of the topic",
            )
