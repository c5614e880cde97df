"""Run the rules of `tidy_rules.py` on every source file and on deliberate violations."""

from collections import Counter
from collections.abc import Callable

import pytest

from tests.repo import tidy_rules
from tests.repo.source_tree import Source, assert_none, parse, python_files
from tests.repo.violations import violations

Rule = Callable[[Source], list[str]]


@pytest.mark.parametrize("rule", tidy_rules.RULES, ids=lambda rule: rule.__name__)
def test_no_source_violates_the_rule(rule: Rule) -> None:
    assert_none(violations()[rule])


def test_no_source_directory_has_too_many_modules():
    folders = Counter(
        one.rpartition("/")[0] for one in python_files() if not one.startswith("tests/")
    )
    limit = tidy_rules.MAX_FOLDER_MODULES
    assert_none([f"{name}: {count} modules" for name, count in folders.items() if count > limit])


LONG_FUNCTION = '"""X."""\ndef f():\n' + "    x = 1\n" * 60
PLANTED = [
    (tidy_rules.size_violations, "storage/log/partition_log.py", '"""X."""\n' + "x = 1\n" * 1100),
    (tidy_rules.size_violations, "tests/unit/test_x.py", LONG_FUNCTION),
    (
        tidy_rules.size_violations,
        "storage/log/partition_log.py",
        LONG_FUNCTION.replace("def", "async def"),
    ),
    (tidy_rules.name_violations, "storage/utils.py", ""),
    (tidy_rules.name_violations, "client/common/names.py", ""),
    (tidy_rules.docstring_violations, "storage/log/partition_log.py", "x = 1"),
    (tidy_rules.docstring_violations, "tests/unit/test_x.py", "x = 1"),
    (tidy_rules.silenced_check_violations, "broker/x.py", "x = 1  # " + "noqa"),
    (tidy_rules.silenced_check_violations, "broker/x.py", "x = 1  # " + "noqa: E501"),
    (tidy_rules.silenced_check_violations, "broker/x.py", "x = 1  # " + "type: ignore"),
    (tidy_rules.silenced_check_violations, "broker/x.py", "x = 1  # " + "type: ignore[arg-type]"),
]


@pytest.mark.parametrize(("rule", "path", "text"), PLANTED)
def test_deliberate_violation_is_detected(rule: Rule, path: str, text: str) -> None:
    assert rule(parse(path, text)) != []


ALLOWED = [
    ("broker/x.py", '"""X."""\nx = 1  # ' + "noqa: S101 the caller checked it"),
    ("broker/x.py", '"""X."""\n# The caller checked it.\nx = 1  # ' + "noqa: S101"),
]


@pytest.mark.parametrize(("path", "text"), ALLOWED)
def test_allowed_code_passes(path: str, text: str) -> None:
    assert [line for rule in tidy_rules.RULES for line in rule(parse(path, text))] == []
