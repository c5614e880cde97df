"""The examples of the README, the tutorial and the task pages print what those pages show."""

import pytest

from ringlog.tools.launch.peer_servers import QUIX_STREAMS
from tests.features.queue.queues import install
from tests.fixtures.paths import ROOT
from tests.repo.manual import outputs
from tests.repo.manual.reader import Reader
from tests.repo.manual.steps import Run, steps_of

# These need a database or a Django project. The tests of frameworks and the outbox run them.
TESTED_ELSEWHERE = {"django", "flask", "outbox"}
# FastAPI and Quix Streams
NEED_PEERS = {"guides/background-jobs", "guides/services", "guides/windows-and-joins"}
PAGES = {
    f"{path.parent.name}/{path.stem}": path
    for pattern in ("docs/tutorial.md", "docs/guides/*.md", "docs/operations/*.md")
    for path in sorted(ROOT.glob(pattern))
    if path.stem not in TESTED_ELSEWHERE and steps_of(path.read_text())
} | {"README": ROOT / "README.md"}


def follow(page, folder, **variables):
    with Reader(folder, **variables) as reader:
        for step in steps_of(page):
            reader.follow(step)


@pytest.mark.parametrize(
    "name",
    [pytest.param(one, marks=[pytest.mark.peers] if one in NEED_PEERS else []) for one in PAGES],
)
def test_page(name, tmp_path, monkeypatch):
    if name == "guides/windows-and-joins":
        install(QUIX_STREAMS, "quixstreams", monkeypatch)
    follow(PAGES[name].read_text(), tmp_path)


@pytest.mark.parametrize(
    ("block", "complaint"),
    [
        ("```console\n$ echo 2 records\n3 records\n```", "The page shows"),
        ("```console\n$ false\n```", "exited with 1"),
        ("```python\nprint(1)\n```\n\n```text\n2\n```", "The page shows"),
    ],
)
def test_a_wrong_example_fails(block, complaint, tmp_path):
    with pytest.raises(AssertionError, match=complaint):
        follow(block, tmp_path)


def test_only_times_ids_and_omitted_lines_may_differ():
    shown = "sent 2 records in 0.45 s (4/s)\n...\n[4711] INFO"
    printed = "sent 2 records in 1.50 s (1/s)\na\nb\n[99] INFO"
    assert outputs.match(shown, printed)["4711"] == "99"
    assert outputs.match(shown, printed.replace("2 records", "3 records")) is None
    assert outputs.match(shown, f"a warning\n{printed}") is None


def test_a_page_may_break_only_lines_that_are_too_long():
    long = "word " * 19 + "end"
    assert outputs.match(f"{long}\nmore", f"{long} more") == {}
    assert outputs.match("short\nmore", "short more") is None


def test_the_commands_run_in_a_terminal(tmp_path):
    follow("```console\n$ test -t 1 && test -t 2 && stty size <&1\n24 100\n```", tmp_path)


def test_pages_show_the_terminals_layout_within_its_width():
    wrong = [
        f"{path.relative_to(ROOT)}: {line}"
        for path in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
        for step in steps_of(path.read_text())
        if isinstance(step, Run)
        for line in (step.output or "").splitlines()
        if len(line) > outputs.COLUMNS or "┃" in line
    ]
    assert wrong == []
