"""Which tests `tools/test changed` selects, in a small repository."""

import re
from pathlib import Path

import pytest

from tests.fixtures.software import needs
from tests.repo.source_tree import ROOT
from tests.runner import edited
from tests.runner.changed import CONVENTIONS, FEATURES, git, main

pytestmark = needs("git")

FILES = {
    "storage/inner.py": "",
    "storage/outer.py": "from ringlog.storage import (\n    inner,\n)",
    "services/mirror/agent.py": "",
    "tests/features/mirror/test_round.py": "",
    "docs/sample.md": "",
    "registry/history.py": "",
    "tests/features/tiering/test_expiry.py": "",
    "tests/features/backup/conftest.py": "",
    "tests/features/backup/test_round.py": "",
    "broker/reactor.py": "",
    "tests/features/broker/test_fetch.py": "",
    "tests/unit/broker/test_reactor.py": "",
    "tests/unit/broker/test_timers.py": "",
    "tests/test_outer.py": "from ringlog.storage.outer import read",
    "tests/test_page.py": "PAGE = 'docs/sample.md'",
}


def commit():
    git("add", ".")
    git("-c", "user.name=test", "-c", "user.email=", "commit", "--no-gpg-sign", "-m", "Change")


@pytest.fixture
def selected(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    git("init", "--initial-branch=main")
    commit()
    git("switch", "--create", "work")

    def selected(*revision):
        main(*revision)
        return set(capsys.readouterr().out.split()) ^ set(CONVENTIONS)

    return selected


@pytest.mark.parametrize(
    ("changed", "test"),
    [
        ("storage/outer.py", "tests/test_outer.py"),
        ("storage/inner.py", "tests/test_outer.py"),
        ("services/mirror/agent.py", "tests/features/mirror/test_round.py"),
        ("registry/history.py", "tests/features/tiering/test_expiry.py"),
        ("tests/features/backup/conftest.py", "tests/features/backup/test_round.py"),
        ("broker/reactor.py", "tests/unit/broker/test_reactor.py"),
        ("docs/sample.md", "tests/test_page.py"),
        ("tests/test_new.py", "tests/test_new.py"),
    ],
)
def test_a_change_selects_its_tests_before_and_after_a_commit(selected, changed, test):
    Path(changed).write_text("# changed")
    assert selected() == {test}
    commit()
    assert selected() == {test}
    assert selected("HEAD") == set()


def test_a_deletion_selects_the_tests_that_remain(selected):
    Path("storage/outer.py").unlink()
    Path("tests/test_page.py").unlink()
    assert selected() == {"tests/test_outer.py"}


def test_a_file_without_tests_is_named(selected, capsys):
    Path("storage/new.py").touch()
    main()
    assert "found no test of storage/new.py" in capsys.readouterr().err


def test_an_unknown_revision_is_an_error(selected):
    with pytest.raises(SystemExit, match="--since REVISION"):
        selected("mian")


def test_the_listed_tests_exist():
    folders = [f"tests/{name}" for name in FEATURES]
    assert [name for name in (*CONVENTIONS, *folders) if not (ROOT / name).exists()] == []


@pytest.mark.usefixtures("selected")
def test_new_and_edited_tests_are_found(capsys):
    file = Path("tests/test_outer.py")
    file.write_text("def test_same(): 1\nclass TestA:\n def test_edited(self): 1\n")
    commit()
    file.write_text("def test_same(): 1  # why\nclass TestA:\n def test_edited(self): 2\n")
    Path("tests/test_new.py").write_text("def test_new(): 1\ndef fill(): 1\n")
    edited.main("HEAD")
    assert capsys.readouterr().out.split() == [
        "tests/test_new.py::test_new",
        "tests/test_outer.py::TestA::test_edited",
    ]


@pytest.mark.usefixtures("selected")
def test_a_moved_test_is_not_an_edited_one(capsys):
    Path("tests/test_outer.py").write_text("def test_same(): 1\n")
    commit()
    git("mv", "tests/test_outer.py", "tests/test_moved.py")
    edited.main("HEAD")
    assert capsys.readouterr().out == ""


def test_contributing_names_each_top_level_folder():
    page = (ROOT / "CONTRIBUTING.md").read_text()
    folders = {path.parent.name for path in ROOT.glob("tests/*/__init__.py")}
    assert set(re.findall(r"(?m)^\| `tests/(\w+)` \|", page)) == folders
