"""The formats of the broker's log: plain text, or one JSON object per line."""

import datetime
import json
import logging

TEXT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of ASCII JSON, whatever its message contains."""

    def __init__(self, broker_id: int) -> None:
        super().__init__()
        self._broker_id = broker_id

    def format(self, record: logging.LogRecord) -> str:
        """Return `time`, `level`, `logger`, `broker_id`, `message`, `exception` and `audit`."""
        time = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        fields = {
            "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "broker_id": self._broker_id,
            "message": record.getMessage(),
        }
        if audit := getattr(record, "audit", None):
            fields |= {"message": audit["event"], "audit": audit}
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields)

    def line(self, level: int, text: str) -> str:
        """Format a message that the broker prints whatever the log level is."""
        return self.format(logging.LogRecord("ringlog.broker", level, "", 0, text, None, None))
