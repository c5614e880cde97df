"""Run the code of a release beside the current code. Needs the git history of the repository."""

import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.client.protocol import releases
from tests.compat import sample_data

ROOT = Path(__file__).resolve().parents[2]
COMMITS = {
    "0.1.0": "42502f6",
    "0.2.0": "ed08206a",
    "0.3.0": "537fc51f",
    "0.4.0": "abc1e572",
    "0.5.0": "591f8942",
    "0.6.0": "b8a178a9",
    "0.7.0": "76051c14",
    "0.8.0": "9d8980e5",
    "0.9.0": "f4fb4a9d",
    "0.10.0": "19c3483b",
    "0.11.0": "acc184d0",
    "0.12.0": "349fa814",
    "0.13.0": "ad2e319c",
    "0.14.0": "c40ee18c",
}
OLDEST_BROKER = "{}.{}.0".format(*releases.OLDEST_BROKER)
OLDEST_CLIENT = "{}.{}.0".format(*releases.OLDEST_CLIENT)
RUN_CLI = "from ringlog.tools.cli import main; sys.exit(main())"
RUN_SAMPLE = f"import runpy; runpy.run_path({sample_data.__file__!r}, run_name='__main__')"


def python(root, code):
    """Return a command that runs `code`, and fails unless ringlog is imported from `root`."""
    prelude = (
        f"import os, sys; sys.path.insert(0, {str(root)!r}); import ringlog.client; "
        f"assert os.path.samefile(ringlog.client.__path__[0], {f'{root}/client'!r}), ringlog.client"
    )
    # The launcher sets this variable, and 0.1.0 refuses those that it does not know.
    unset = "ringlog.__version__ == '0.1.0' and os.environ.pop('RINGLOG_ZOOKEEPER_JOIN_WAIT_MS', 0)"
    return [sys.executable, "-c", f"{prelude}; {unset}; {code}"]


def of_releases(*names):
    """Run a test with the fixture `release` set to each of these, instead of the last release."""
    return pytest.mark.parametrize("release", names, indirect=True)


@pytest.fixture(scope="module")
def release(request, tmp_path_factory):
    """A folder with the source of a release."""
    folder = tmp_path_factory.mktemp("release")
    commit = COMMITS[getattr(request, "param", OLDEST_BROKER)]
    source = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=source, check=True)
    return folder


class Installations:
    """The code of each of three brokers, behind links, because a broker keeps its command."""

    def __init__(self, folder, source, code=RUN_CLI):
        self._links = {broker_id: folder / f"code-{broker_id}" for broker_id in (1, 2, 3)}
        self.programs = {broker_id: python(link, code) for broker_id, link in self._links.items()}
        for link in self._links.values():
            link.symlink_to(source)

    def __iter__(self):
        return iter(self._links)

    def install(self, broker_id, source):
        self._links[broker_id].unlink()
        self._links[broker_id].symlink_to(source)

    def restart(self, cluster, broker_id, source):
        cluster.stop_broker(broker_id)
        self.install(broker_id, source)
        cluster.start_broker(broker_id)


def replicas_are_in_sync(admin, topic):
    partitions = admin.describe_topic(topic).partitions
    return all(sorted(p.conditions) == ["following", "following", "leading"] for p in partitions)
