"""The guide's pipeline reaches PostgreSQL, and the benchmark has all its rows."""

import json
import re

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.postgres import query
from tests.fixtures.processes import environment, ringlog
from tests.repo.manual.test_examples import follow

pytestmark = pytest.mark.cluster


def test_guide_counts_each_line_once(postgres, tmp_path):
    guide = (ROOT / "docs/guides/pipelines.md").read_text()
    _, create, count = re.search(r"```sh\n(.*?)\n```", guide, re.DOTALL)[1].splitlines()
    again = count.replace("--group counter", "--group again")
    steps = f"\n```console\n$ {create}\n$ {count} 2> count.log\n$ {again} 2> count.log\n```\n"
    url = postgres.new_database()
    follow(guide + steps, tmp_path, DATABASE_URL=url.replace("postgresql:", "postgresql+psycopg:"))
    rows = query(url, "SELECT path || ' ' || size FROM traffic ORDER BY path")
    assert rows == ["/cart 768", "/pay 64"]


def test_benchmark_has_its_rows(postgres, tmp_path):
    url = postgres.new_database().replace("postgresql:", "postgresql+psycopg:")
    options = ["--records=10", "--runs=1", "--warm-up=0", "--json", f"--data-dir={tmp_path}"]
    without_kafka = environment(XDG_CACHE_HOME=str(tmp_path / "empty cache"))
    done = ringlog("bench", "pipeline", *options, f"--database-url={url}", shell=without_kafka)
    assert done.returncode == 0, done.stderr
    assert [one["sides"][0]["name"] for one in json.loads(done.stdout)["rates"].values()] == [
        "output",
        "one bad in twelve",
        "idempotent",
        "idempotent",
    ]
