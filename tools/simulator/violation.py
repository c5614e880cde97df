"""The exception that the invariant checkers of both simulators raise."""


class Violation(AssertionError):
    """An invariant was violated.

    Attributes:
        rule: The invariant's identifier, such as `JU2`. It is also the first word of the message.
    """

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule} {text}")
        self.rule = rule
