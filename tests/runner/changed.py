"""Print the test files whose slow tests `tools/test changed` runs, one on each line.

    python -m tests.runner.changed [REVISION]

Almost every test imports almost every module indirectly, so this selects the nearest tests only.
"""

import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

CONVENTIONS = (
    "tests/compat/test_api.py",
    "tests/repo/test_commands.py",
    "tests/repo/test_documents.py",
    "tests/repo/test_generated_pages.py",
    "tests/repo/test_layers.py",
    "tests/repo/test_printed_commands.py",
    "tests/repo/test_tidy.py",
)
FEATURES = {
    "compat/platforms": r"cross_platform|readers|compression|signals|^tools/(test|quick|env)",
    "faults/ageing": r"retention|expiry|idle",
    "faults/crash": r"^storage/",
    "features/backup": r"^archive/|backup|restore",
    "features/bulk_sends": r"^client/(tables/|producer/(bulk|tables))",
    "features/celery_transport": r"celery",
    "features/clients": r"^client/(admin|aio|network)/|^ringlog/envelope",
    "features/consumer": r"^client/(aio|consumer|fetch|group)/|^ringlog/idempotency",
    "features/dead_letters": r"dead_letter|redrive|dlq",
    "features/failures": r"^client/(consumer/handlers|group)/",
    "features/file_jobs": r"^services/files/(?!export)|cli/records/(?!consume|export|output)",
    "features/frameworks": r"frameworks|handler_context|worker_t|^tools/cli/worker/",
    "features/groups": r"^client/(consumer|fetch|group)/",
    "features/kafka_import": r"import",
    "features/producer": r"^client/aio/producer",
    "features/replay": r"replay|export|/tables/|/delta/",
    "features/testing_kit": r"^ringlog/testing",
    "features/tiering": r"^(archive|registry|broker)/.*(histor|tier|catalogue|expiry|backup/)",
    "features/transactions/native": r"transaction",
    "repo/manual": r"^README|^examples/|^docs/(tutorial|guides/|operations/)|^tools/cli/(?!bench)",
    "simulation": r"^replication/|^tools/simulator/",
}
"""The sources that a folder tests through brokers and commands, which no import shows."""
LAYERS = {"broker", "client", "registry", "replication", "services", "storage", "tools"}
# Text is searched instead of syntax trees. That is quicker, and also finds `python -m` targets.
DOTTED_NAME = re.compile(r"\b((?:ringlog|tests)(?:\.\w+)*)(?: import (\([^)]*\)|.*))?")


def git(*arguments):
    """Return the output of a git command, or exit with its error."""
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(
            f"error: git {' '.join(arguments)}: {done.stderr.strip()}\n"
            "hint: name the revision to compare with: tools/test changed --since REVISION"
        )
    return done.stdout


def files_of(command, *arguments):
    return {Path(name) for name in git(command, "-z", *arguments).split("\0") if name}


def default_revision():
    """Return `main`. On main itself, return its upstream, so that unpushed commits count."""
    if git("branch", "--show-current").strip() != "main":
        return "main"
    return git("for-each-ref", "--format=%(upstream)", "refs/heads/main").strip() or "main"


def module_name(path):
    name = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
    return name if path.parts[0] in {"ringlog", "tests"} else f"ringlog.{name}"


def is_test(path):
    return path.is_relative_to("tests") and path.match("test_*.py")


class Sources:
    """The Python files of the repository, and which of them refer to each module."""

    def __init__(self, files):
        self.texts = {one: one.read_text() for one in files if one.suffix == ".py" and one.exists()}
        self.tests = set(filter(is_test, self.texts))
        self.users = defaultdict(set)
        for path, text in self.texts.items():
            for module, names in DOTTED_NAME.findall(text):
                self.users[module].add(path)
                for name in re.findall(r"\w+", names):
                    self.users[f"{module}.{name}"].add(path)

    def tests_of(self, path):
        """Return the test files for a file that was added, changed or deleted."""
        if path.name == "conftest.py":
            return {test for test in self.tests if test.is_relative_to(path.parent)}
        if path.suffix == ".py":
            found = self.nearest_tests({path})
        else:
            name = path.name if path.suffix else str(path)
            readers = {one for one, text in self.texts.items() if name in text}
            found = self.nearest_tests({one for one in readers if one.is_relative_to("tests")})
        if path.parts[0] not in {"tests", "docs"}:
            found |= {test for test in self.tests if is_named_after(test, path)}
            folders = tuple(
                f"tests/{one}/" for one in FEATURES if re.search(FEATURES[one], str(path))
            )
            found |= {test for test in self.tests if str(test).startswith(folders)}
        return found

    def nearest_tests(self, paths):
        """Follow imports backwards from `paths`, and stop at the first step that reaches a test."""
        reached = set(paths)
        while True:
            users = {user for path in reached for user in self.users[module_name(path)]} - reached
            # Nearly every test imports a package such as `ringlog.client`, which only re-exports.
            users = {user for user in users if user.name != "__init__.py"}
            reached |= users
            if not users or reached & self.tests:
                return reached & self.tests


def is_named_after(test, source):
    """Whether the test's folder, or a unit test's file, has the name of the source.

    `broker/backup/agent.py` has `tests/features/backup` and `tests/unit/broker/backup/test_agent*`.
    """
    # A whole layer, such as `tests/unit/client` or `tests/features/broker`, is not near.
    subjects = set(source.with_suffix("").parts) - LAYERS
    is_feature = test.parent.name in subjects and len(test.parts) == 4
    return is_feature or str(test).startswith(f"tests/unit/{source.parent}/test_{source.stem}")


def changes_since(revision):
    """Return the commit to compare with, and the files that differ from it."""
    base = git("merge-base", "HEAD", revision or default_revision()).strip()
    untracked = files_of("ls-files", "--others", "--exclude-standard")
    return base, files_of("diff", "--name-only", "--no-renames", base) | untracked


def main(revision=""):
    base, changed = changes_since(revision)
    sources = Sources(files_of("ls-files") | changed)
    selected = set(CONVENTIONS)
    for path in sorted(changed):
        tests = sources.tests_of(path)
        if not tests and path.suffix != ".md":  # the conventions check every page
            sys.stderr.write(f"found no test of {path}\n")
        selected.update(str(test) for test in tests if not test.is_relative_to("tests/peers"))
    sys.stderr.write(f"files changed since {base[:8]}: {len(changed)}\n")
    sys.stdout.writelines(f"{name}\n" for name in sorted(selected))


if __name__ == "__main__":
    main(*sys.argv[1:])
