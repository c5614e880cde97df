"""A worker's log, in which text from a record cannot pass for an entry or control a terminal."""

import logging

from ringlog.tools.cli.output import escape_text


class _Formatter(logging.Formatter):
    """Escapes another formatter's control characters, and indents all lines but its first."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        text = self._inner.format(record)
        return escape_text(text, keep="\n\t").replace("\n", "\n  ")


def log_to_stderr() -> None:
    """Set up logging, unless the function's module has done so, and escape plain formats.

    A formatter of the application's own class may write colours or JSON, so it is left alone.
    """
    logging.basicConfig(format="%(asctime)s [%(process)d] %(levelname)s %(name)s: %(message)s")
    named = logging.root.manager.loggerDict.copy().values()
    for logger in (logging.root, *(one for one in named if isinstance(one, logging.Logger))):
        for handler in logger.handlers:
            if type(handler.formatter) is logging.Formatter:
                handler.setFormatter(_Formatter(handler.formatter))
            elif handler.formatter is None and isinstance(handler, logging.StreamHandler):
                handler.setFormatter(_Formatter(logging.Formatter()))
