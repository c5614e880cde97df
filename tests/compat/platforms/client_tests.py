"""Run the clients' unit tests on any system.

    python -m tests.compat.platforms.client_tests [OPTION...]

`tools/test` needs bash, and `tests/conftest.py` imports the broker, so neither works on Windows.
"""

import os
import sys
import tomllib
from pathlib import Path

import pytest

FOLDER = "tests/unit/client"
NOT_ON_WINDOWS = tomllib.loads(Path(__file__).with_name("not_on_windows.toml").read_text("utf-8"))


def main(options):
    os.chdir(Path(__file__).parents[3])
    for name in [one for one in os.environ if one.startswith("RINGLOG_")]:
        del os.environ[name]  # the shell may name a real cluster
    arguments = [f"--confcutdir={FOLDER}", "-p", "tests.fixtures.loop_turns"]
    arguments += ["-p", "tests.fixtures.exit_status"]
    arguments.append("--hypothesis-profile=ci")  # without deadlines and random seeds
    arguments += ["-m", "not long and not peers and not cluster", "-o", f"testpaths={FOLDER}"]
    if sys.platform == "win32":
        for name in (one for names in NOT_ON_WINDOWS.values() for one in names):
            arguments.append(f"--{'deselect' if '::' in name else 'ignore'}={FOLDER}/{name}")
    return pytest.main([*arguments, *options])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
