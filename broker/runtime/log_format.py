"""The formats of a broker's or a worker's log: plain text, or one JSON object per line."""

import datetime
import json
import logging

TEXT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of ASCII JSON, whatever its message contains."""

    def __init__(self, **process: int) -> None:
        """`process` has the fields that identify the process, such as `broker_id`."""
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        """Return the fields as a line."""
        return json.dumps(self.fields(record))

    def fields(self, record: logging.LogRecord) -> dict[str, object]:
        """Return `time`, `level`, `logger`, the process, `message`, `exception` and `audit`."""
        time = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        fields: dict[str, object] = {
            "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            **self._process,
            "message": record.getMessage(),
        }
        if audit := getattr(record, "audit", None):
            fields |= {"message": audit["event"], "audit": audit}
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return fields

    def line(self, level: int, text: str) -> str:
        """Format a message that the broker prints whatever the log level is."""
        return self.format(logging.LogRecord("ringlog.broker", level, "", 0, text, None, None))
