"""Tests of the documentation: decision record format, links, and the paths that it mentions."""

import re
from pathlib import Path

import pytest

from tests.repo.source_tree import ROOT, assert_none, files

DECISION_NAME = re.compile(r"^(\d{4})-[a-z0-9]+(-[a-z0-9]+)*\.md$")
DECISION_PARTS = ("## Context", "## Decision", "## Rejected", "## Consequence")
MAX_DECISION_LINES = 70

# The patterns are split up so that this file does not match them.
MACHINE_PATHS = re.compile(
    "|".join([r"/work" + r"/[a-z.]", r"/ro" + r"ot/", r"/ho" + r"me/[a-z]", r"/tmp/" + r"team"])
)
TEXT_ENDINGS = {".py", ".md", ".cfg", ".toml", ".bash", ".pyi", ".txt", ""}


def decision_violations(names: list[str], texts: dict[str, str]) -> list[str]:
    """Find decision records with a wrong number, title, set of sections or length."""
    found = []
    for expected, name in enumerate(sorted(names), 1):
        match = DECISION_NAME.match(name)
        if match is None or int(match[1]) != expected:
            found.append(f"{name}: expected {expected:04d}-some-words.md")
            continue
        lines = texts[name].splitlines()
        if not lines or not re.match(rf"# {match[1]}: \S", lines[0]):
            found.append(f"{name}: the first line is not '# {match[1]}: title'")
        if [line for line in lines if line.startswith("## ")] != list(DECISION_PARTS):
            found.append(f"{name}: its sections must be {', '.join(DECISION_PARTS)}")
        if len(lines) > MAX_DECISION_LINES:
            found.append(f"{name}: {len(lines)} lines, at most {MAX_DECISION_LINES}")
    return found


def test_decision_records_are_numbered_consecutively_and_well_formed() -> None:
    folder = ROOT / "docs/internals/decisions"
    texts = {path.name: path.read_text() for path in folder.iterdir()}
    assert len(texts) >= 5
    assert_none(decision_violations(list(texts), texts))


GOOD_DECISION = "# 0001: A title\n\n## Context\n\n## Decision\n\n## Rejected\n\n## Consequence\n"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("0002-a-gap.md", GOOD_DECISION.replace("0001", "0002")),
        ("1-short-number.md", GOOD_DECISION),
        ("0001-Capital.md", GOOD_DECISION),
        ("0001-no-title.md", GOOD_DECISION.removeprefix("# 0001: A title")),
        ("0001-other-number.md", GOOD_DECISION.replace("0001", "0003")),
        ("0001-no-rejected.md", GOOD_DECISION.replace("## Rejected\n\n", "")),
        ("0001-too-long.md", GOOD_DECISION + "x\n" * 80),
    ],
)
def test_malformed_decision_record_is_detected(name: str, text: str) -> None:
    assert decision_violations([name], {name: text}) != []


def test_well_formed_decision_record_passes() -> None:
    assert decision_violations(["0001-a-title.md"], {"0001-a-title.md": GOOD_DECISION}) == []


def machine_paths(name: str, text: str) -> list[str]:
    """Find lines that contain a machine-specific path."""
    return [
        f"{name}:{number}: {line.strip()[:80]}"
        for number, line in enumerate(text.splitlines(), 1)
        if MACHINE_PATHS.search(line)
    ]


def test_no_file_contains_a_machine_specific_path() -> None:
    found = []
    for name in files():
        if Path(name).suffix in TEXT_ENDINGS and name != "LICENSE":
            found += machine_paths(name, (ROOT / name).read_text(encoding="utf-8"))
    assert_none(found)


@pytest.mark.parametrize(
    "folder", ["wo" + "rk/x", "ro" + "ot/x", "ho" + "me/someone", "tmp/" + "team"]
)
def test_machine_specific_path_is_detected(folder: str) -> None:
    assert machine_paths("x.py", f"open('/{folder}')") != []


LINK = re.compile(r"\]\(([^)#:]*)(?:#([^)]*))?\)")
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)


def anchors(text: str) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.*)", CODE_BLOCK.sub("", text), re.MULTILINE):
        first = anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{first}-{repeats}"
        found.add(anchor)
    return found


def broken_links(name: str, text: str) -> list[str]:
    """Find relative links whose target file or heading does not exist."""
    found = []
    for target, anchor in LINK.findall(CODE_BLOCK.sub("", text)):
        path = (ROOT / name).parent / target
        if not path.exists():
            found.append(f"{name}: {target}")
        elif anchor and anchor not in anchors(path.read_text() if target else text):
            found.append(f"{name}: {target}#{anchor}")
    return found


def test_no_document_has_a_broken_link() -> None:
    documents = [name for name in files() if name.endswith(".md")]
    assert {"README.md", "CHANGELOG.md", "docs/internals/architecture.md"} <= set(documents)
    assert_none(
        [line for name in documents for line in broken_links(name, (ROOT / name).read_text())]
    )


def test_blocks_in_list_items_are_indented_as_the_site_needs() -> None:
    """With fewer than four spaces, MkDocs ends the list, and runs the later steps together."""
    shallow = re.compile(r"\n\n {1,3}\S.*|\n {1,3}(?:-|\d+\.) .*")
    found = []
    for page in (ROOT / "docs").rglob("*.md"):
        text = CODE_BLOCK.sub(lambda block: block[0].partition("\n")[0], page.read_text())
        found += [f"{page.name}: {line.strip()}" for line in shallow.findall(text)]
    assert_none(found)


def test_broken_link_is_detected() -> None:
    assert broken_links("README.md", "[x](docs/nowhere.md)") == ["README.md: docs/nowhere.md"]


def test_broken_anchor_is_detected() -> None:
    page = "# A `b.c`\n# A `b.c`\n```sh\n# code\n```\n[x](#a-bc) [x](#a-bc-1) [x](#code)"
    page += " [x](README.md#limits) [x](README.md#nowhere)"
    assert broken_links("x.md", page) == ["x.md: #code", "x.md: README.md#nowhere"]


NAMED_PATH = re.compile(
    r"`((?:storage|client|broker|registry|replication|archive|services|tools|tests|docs)/[\w./-]+)`"
)


def missing_paths(name: str, text: str) -> list[str]:
    """Find repository paths that a document mentions but that do not exist."""
    return [f"{name}: {path}" for path in NAMED_PATH.findall(text) if not (ROOT / path).exists()]


@pytest.mark.parametrize("name", [name for name in files() if name.endswith(".md")])
def test_paths_mentioned_in_documents_exist(name: str) -> None:
    assert_none(missing_paths(name, (ROOT / name).read_text()))


def test_missing_path_is_detected() -> None:
    assert missing_paths("README.md", "see `storage/ghost.py`") == ["README.md: storage/ghost.py"]


NAMED_DOCUMENT = re.compile(r"(?<![\w/.-])((?:docs/(?:\w+/)?)?[A-Za-z][\w-]*\.md)\b")


def missing_documents(name: str, text: str) -> list[str]:
    """Find Markdown files that a source mentions but that do not exist."""
    return [
        f"{name}: {document}"
        for line in text.splitlines()
        if ".md" in line
        for document in NAMED_DOCUMENT.findall(line)
        if not any((ROOT / folder / document).exists() for folder in (".", "docs/reference"))
    ]


def test_documents_mentioned_in_sources_exist() -> None:
    own = "tests/repo/"
    found = [
        line
        for name in files()
        if (name.endswith(".py") or name.startswith("deploy/")) and not name.startswith(own)
        for line in missing_documents(name, (ROOT / name).read_text(encoding="utf-8"))
    ]
    assert_none(found)


def test_missing_document_is_detected() -> None:
    text = "see ghost.md, docs/ghost.md, docs/reference/client.md and README.md"
    assert missing_documents("x.py", text) == ["x.py: ghost.md", "x.py: docs/ghost.md"]
