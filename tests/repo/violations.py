"""Run all rules on each Python file in one pass, which holds one syntax tree at a time."""

from functools import cache

from tests.repo import layer_rules, tidy_rules
from tests.repo.source_tree import ROOT, parse, python_files


@cache
def violations():
    """Return the messages of each rule."""
    found = {rule: [] for rule in (*layer_rules.RULES, *tidy_rules.RULES)}
    for name in python_files():
        source = parse(name, (ROOT / name).read_text(encoding="utf-8"))
        for rule, messages in found.items():
            messages.extend(rule(source))
    return found
