"""The headings of the troubleshooting page are messages that ringlog has."""

import re

from tests.repo.source_tree import ROOT, assert_none, python_files


def test_each_heading_is_in_the_source():
    names = [name for name in python_files() if not name.startswith("tests/")]
    source = "".join((ROOT / name).read_text(encoding="utf-8") for name in names)
    source = re.sub(r'"\n\s+f?"', "", source)  # join the literals of a long message
    page = (ROOT / "docs/operations/troubleshooting.md").read_text(encoding="utf-8")
    headings = re.findall(r"^### `(.*)`$", page, re.MULTILINE)
    assert len(headings) > 20
    patterns = {one: r"\{.*\}".join(map(re.escape, one.split("…"))) for one in headings}
    assert_none([one for one, pattern in patterns.items() if not re.search(pattern, source)])
