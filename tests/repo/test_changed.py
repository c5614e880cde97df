"""Which tests `tools/test changed` selects, in a small repository."""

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
    "tests/mirror/test_round.py": "",
    "docs/sample.md": "",
    "registry/history.py": "",
    "tests/tiering/test_expiry.py": "",
    "tests/backup/conftest.py": "",
    "tests/backup/test_round.py": "",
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
        ("services/mirror/agent.py", "tests/mirror/test_round.py"),
        ("registry/history.py", "tests/tiering/test_expiry.py"),
        ("tests/backup/conftest.py", "tests/backup/test_round.py"),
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
    assert [name for name in (*CONVENTIONS, *FEATURES) if not (ROOT / name).exists()] == []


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
