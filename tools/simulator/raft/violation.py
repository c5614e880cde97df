"""What a judge raises when something does not hold that must."""


class Broken(AssertionError):
    """An invariant does not hold. `rule` is its name."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
