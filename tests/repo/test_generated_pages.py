"""Tests that the generated pages in docs/ are up to date."""

import pytest

from ringlog.tools.pages.catalogue import pages
from tests.repo.source_tree import ROOT, assert_none

PAGES = pages(ROOT)


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    path = ROOT / name
    written = path.read_text(encoding="utf-8") if path.exists() else ""
    stale = [] if written == PAGES[name] else [f"{name} is stale: run tools/generate_pages"]
    assert_none(stale)
