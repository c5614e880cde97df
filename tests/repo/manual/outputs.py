"""Compare a command's output with the output that a page shows, apart from times and ids."""

import re

IDS = (
    r"127\.0\.0\.1:\d+",
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
    r"\b[0-9a-f]{8,}\b",  # keys, and the ids of plans and members
    r"(?:(?<=:\d{4} )|(?<=:\d{5} ))\d+(?=$|\n)|(?<=\[)\d+(?=\] [A-Z])",  # process ids
)
TIMES = (
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:[.,]\d+)?",
    r"(?<=in )[\d.]+ ?m?s\b|[\d.]+ m?s(?= ago)",
    r"(?<=\()[\d,.]+(?=/s\))",
    r"(?<=checkpoint )\d+|(?<=Z )\d+(?=$|\n)",  # how many checkpoints there have been
    r"(?<=\d )\d+\.\d(?=$|\n)",  # a lag in seconds
    r"\d+\.\d+\.\d+(?:\.dev\d+)?(?![\d.])",  # versions
)
ID = "|".join(IDS)
TIME = "|".join(TIMES)
VARYING = re.compile(f"({ID})|(?:{TIME})")
OMITTED = "..."
COLUMNS = 100
"""The width of the terminal that the pages show."""


def lines_of(text):
    """Drop blank lines and padding, which depends on the width of times and ids."""
    lines = (" ".join(line.split()) for line in text.splitlines())
    return [line for line in lines if line]


def match(shown, printed):
    """Return a map from the page's ids to the real ones, or None if the outputs differ.

    Real paths and ids have other lengths, so the real output may be wrapped at any space. A page
    may also break a line that is too long for it, as the terminal would.
    """
    pattern = ""
    examples = []
    lines = [line for line in shown.splitlines() if line.strip()]
    for line, following in zip(lines, [*lines[1:], OMITTED], strict=False):
        if line.strip() == OMITTED:
            pattern += r"(?:.*\n)*?"
            continue
        pieces = VARYING.split(" ".join(line.split()))  # every second is an id, or None for a time
        pattern += literal(pieces[0])
        for example, text in zip(pieces[1::2], pieces[2::2], strict=True):
            pattern += (f"({ID})" if example else f"(?:{TIME})") + literal(text)
        is_full = len(f"{line} {following.split()[0]}") > COLUMNS
        pattern += r"\s" if is_full else "\n"
        examples += filter(None, pieces[1::2])
    found = re.fullmatch(pattern, "".join(f"{line}\n" for line in lines_of(printed)))
    return None if found is None else dict(zip(examples, found.groups(), strict=True))


def literal(text):
    return r"\s".join(map(re.escape, text.split(" ")))
