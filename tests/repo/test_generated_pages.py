"""Tests that the generated pages in docs/ are up to date."""

import inspect
import re

import pytest

from ringlog import client
from ringlog.tools.pages.catalogue import pages
from tests.repo.source_tree import ROOT, assert_none

PAGES = pages(ROOT)


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    path = ROOT / name
    written = path.read_text(encoding="utf-8") if path.exists() else ""
    stale = [] if written == PAGES[name] else [f"{name} is stale: run tools/generate_pages"]
    assert_none(stale)


@pytest.mark.parametrize("prefix", ["", "Async"])
@pytest.mark.parametrize(
    ("name", "page"), [("BatchProducer", "producer"), ("Consumer", "consumer"), ("Admin", "admin")]
)
def test_every_public_method_of_a_client_is_on_a_page(prefix: str, name: str, page: str) -> None:
    text = PAGES[f"docs/reference/{page}.md"] + PAGES["docs/reference/client.md"]
    named = set(re.findall(r"`(\w+)[(`]", text))
    methods = inspect.getmembers(getattr(client, prefix + name), inspect.isfunction)
    public = {method for method, _ in methods if not method.startswith("_")}
    assert public - named == set()
