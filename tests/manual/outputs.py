"""Compare a command's output with the output that a page shows, apart from times and ids."""

import re

IDS = (
    r"127\.0\.0\.1:\d+",
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
    r"\b(?=\w*\d)(?=\w*[a-f])[0-9a-f]{8,}\b",  # keys, and the ids of plans and members
    r"\d+(?= /tmp/demo/)|(?<=\[)\d+(?=\] [A-Z])",  # process ids
)
TIMES = (
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:[.,]\d+)?",
    r"(?<=in )[\d.]+ ?m?s\b|[\d.]+ m?s(?= ago)",
    r"(?<=\()[\d,.]+(?=/s\))",
    r"(?<=checkpoint )\d+|(?<=Z )\d+(?=$|\n)",  # how many checkpoints there have been
    r"(?<=\d )\d+\.\d(?=$|\n)",  # a lag in seconds
    r"\d+\.\d+\.\d+(?:\.dev\d+)?(?![\d.])",  # versions
)
VARYING = re.compile(f"({'|'.join(IDS + TIMES)})")
BORDERS = re.compile(r"[\u2500-\u257f]")
OMITTED = "..."


def lines_of(text):
    """Drop blank lines, table borders and padding, which depend on the width of times and ids."""
    lines = (" ".join(BORDERS.sub(" ", line).split()) for line in text.splitlines())
    return [line for line in lines if line]


def match(shown, printed):
    """Return a map from the page's ids to the real ones, or None if the outputs differ."""
    pattern = ""
    examples = []
    for line in lines_of(shown):
        if line == OMITTED:
            pattern += r"(?:.*\n)*?"
            continue
        pieces = VARYING.split(line)
        examples += pieces[1::2]
        pattern += VARYING.pattern.join(map(re.escape, pieces[::2])) + "\n"
    found = re.fullmatch(pattern, "".join(f"{line}\n" for line in lines_of(printed)))
    if found is None:
        return None
    pairs = zip(examples, found.groups(), strict=True)
    return {old: new for old, new in pairs if not re.fullmatch("|".join(TIMES), old)}
