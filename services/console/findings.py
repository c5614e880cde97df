"""Problems in words, as the console and `ringlog top` list them."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

Level = Literal["bad", "warn", "ok"]

MAX_EFFECTS = 6


class Finding(NamedTuple):
    """A problem in words, with the next step and what it concerns."""

    level: Level
    text: str
    hint: str = ""
    topic: str = ""
    group_id: str = ""
    is_transaction: bool = False
    label: str = "note"
    """Its severity in words."""
    role: Literal["", "cause", "effect"] = ""
    """`cause` if a broker is missing, and `effect` if a missing broker would explain this."""
    effects: Sequence[str] = ()
    """What follows from it. These are shown beneath it, and not as problems of their own."""
    reason: str = ""
    """For a group's problem, the text without its headline."""

    @property
    def is_note(self) -> bool:
        """Whether the verdict leaves it out."""
        return self.label == "note" and self.level != "bad"

    def above(self, others: Sequence[Finding]) -> Finding:
        """Return this finding with `others` as its effects."""
        texts = [one.text for one in others]
        if len(texts) > MAX_EFFECTS:
            texts[MAX_EFFECTS - 1 :] = [f"and {len(texts) - MAX_EFFECTS + 1:,} more"]
        return self._replace(effects=texts)


def causes_first(findings: Sequence[Finding]) -> list[Finding]:
    """Merge the missing brokers and what they explain into one finding, which comes first."""
    causes = list({one.text: one for one in findings if one.role == "cause"}.values())
    if not causes:
        return list(findings)
    effects = [one for one in findings if one.role == "effect"]
    worst = next((one for one in effects if one.level == "bad"), None)
    merged = Finding(
        "bad" if worst else "warn",
        ". ".join(one.text for one in causes),
        " ".join(one.hint for one in causes),
        label="stuck" if worst else causes[0].label,
    )
    return [merged.above(effects), *(one for one in findings if not one.role)]


def plural(count: int, noun: str) -> str:
    """Return a count with its noun: `1 topic`, `2,000 topics`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
