"""A program that a tool has started, and that does not run as it should.

Owns what is told of it: what happened, what to do next, and the end of its log. Needs nothing but
the standard library. Must not know which program it is.
"""


class ProcessFailed(Exception):
    """As text it holds the end of the log, too."""

    def __init__(self, cause: str, *, hint: str, log: str = "") -> None:
        """`cause` is a sentence, `hint` the next step, `log` its last lines, if it wrote any."""
        super().__init__(f"{cause}; its log ends:\n{log}" if log else cause)
        self.cause = cause
        self.hint = hint
        self.log = log
