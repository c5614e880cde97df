"""ringlog works with the newest Python, and with the releases that a user's install gets today.

The other tests run on the Python of `.python-version`, with pinned libraries.
"""

import configparser
import shutil
import sys

import pytest

from tests.repo.source_tree import ROOT, files
from tests.repo.test_packaging import run

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(1800)]

NEWEST_PYTHON = "python3.15"
ARRIVES = "test_value_and_properties_arrive"
COMMITTED = "test_committed_rows_arrive_once_and_others_never"
MAIN_JOBS = {
    "arrow": "features/replay/test_arrow.py",
    "avro": "unit/tools/cli/records/test_avro_files.py",
    "bench": "peers/test_peer_benchmark.py::test_bench_peers_measures_every_broker[real]",
    "celery": "features/celery_transport/test_celery.py",
    "console": "features/console/test_topics.py::test_create_change_grow_and_delete_a_topic",
    "delta": "features/replay/test_delta.py::test_each_run_appends_only_what_is_new",
    "django": "features/outbox/test_django.py::test_project_passes_its_tests[sqlite]",
    "kafka": f"peers/test_pubsub_backends.py::TestKafka::{ARRIVES}",
    "lance": "peers/test_lance.py::test_flushed_and_buffered_records_form_one_sequence",
    "mqtt": f"features/pubsub/test_outside_backends.py::TestMqtt::{ARRIVES}",
    "pulsar": f"peers/test_pubsub_backends.py::TestPulsar::{ARRIVES}",
    "rabbitmq": f"peers/test_pubsub_backends.py::TestRabbitMQ::{ARRIVES}",
    "redis": f"features/pubsub/test_outside_backends.py::TestRedis::{ARRIVES}",
    "s3": "features/backup/test_any_damage.py::test_a_drill_on_a_real_s3_server",
    "schemas": "features/schemas/test_confluent.py::test_all_three_formats_do_a_round_trip",
    "sqlalchemy": f"features/outbox/test_sending.py::{COMMITTED}[sqlite]",
    "tracing": "features/metrics/test_tracing.py",
}
"""For each extra, the tests of its main job."""


def clone_into(folder):
    """Clone the repository with its uncommitted files, so that an install leaves it alone."""
    run("git", "-c", "safe.directory=*", "clone", "-q", "--no-checkout", ROOT, folder, cwd=ROOT)
    run("git", "reset", "-q", cwd=folder)
    links = [path.relative_to(ROOT) for path in (ROOT / "ringlog").iterdir() if path.is_symlink()]
    for name in (*files(), *links):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, folder / name, follow_symlinks=False)
    return folder


@pytest.fixture(scope="module")
def unpinned(tmp_path_factory):
    """A clone whose environment has the newest releases that the extras allow."""
    clone = clone_into(tmp_path_factory.mktemp("unpinned"))
    run(sys.executable, "-m", "venv", ".venv", cwd=clone)
    install = (clone / ".venv/bin/pip", "install", "-q", "--no-compile")
    run(*install, "--editable", ".[test]", cwd=clone)
    # A second step, so that the pins of the tests' own packages hold nothing back.
    extras = f".[{','.join(MAIN_JOBS)}]"
    run(*install, "--upgrade", "--upgrade-strategy=eager", "--editable", extras, cwd=clone)
    return clone


def test_every_extra_for_users_has_a_main_job():
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    assert set(settings["options.extras_require"]) - {"docs", "test"} == set(MAIN_JOBS)


@pytest.mark.parametrize("extra", MAIN_JOBS)
def test_an_unpinned_extra_does_its_main_job(unpinned, extra, tmp_path):
    pytest_run = (unpinned / ".venv/bin/python", "-m", "pytest", "--basetemp", tmp_path / "run")
    output = run(*pytest_run, "-q", "--timeout=1500", f"tests/{MAIN_JOBS[extra]}", cwd=unpinned)
    assert " passed" in output.splitlines()[-1]


def test_the_first_tier_passes_on_the_newest_python(tmp_path):
    if not (python := shutil.which(NEWEST_PYTHON)):
        pytest.skip(f"needs {NEWEST_PYTHON} on PATH")
    clone = clone_into(tmp_path / "clone")
    assert " passed, 0 failed" in run(clone / "tools/test", cwd=clone, RINGLOG_PYTHON=python)
