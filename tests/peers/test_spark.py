"""Spark reads and maintains a Delta table between exports."""

import json
import os
import subprocess
import sys

import pytest

from ringlog.tools.launch import downloads
from tests.features.replay.conftest import site  # noqa: F401 a fixture

pytestmark = [pytest.mark.peers, pytest.mark.timeout(1800)]

SESSION = """
import json, sys
from pyspark.sql import SparkSession

spark = SparkSession.builder.master("local[1]").config(map=json.loads(sys.argv[1])).getOrCreate()
for statement in sys.stdin:
    print("rows", json.dumps(spark.sql(statement).collect(), default=str), flush=True)
"""
SETTINGS = {
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.ui.enabled": "false",
    "spark.driver.host": "127.0.0.1",
    "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1",
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.databricks.delta.retentionDurationCheck.enabled": "false",
}


def install(folder):
    downloads.from_maven(folder, "io.delta:delta-spark_4.2_2.13:4.4.1")
    for jar in folder.glob("lib/*.jar"):
        if not jar.name.startswith(("delta-", "unitycatalog-")):
            jar.unlink()  # Spark has its own versions
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile"]
    subprocess.run([*pip, "--target", folder / "python", "pyspark==4.2.0"], check=True)


@pytest.fixture(scope="module")
def spark(tmp_path_factory):
    folder = downloads.cached("spark", install)
    settings = SETTINGS | {"spark.driver.extraClassPath": f"{folder}/lib/*"}
    variables = {
        "PYTHONPATH": f"{folder}/python",
        "SPARK_HOME": f"{folder}/python/pyspark",
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    with subprocess.Popen(
        [sys.executable, "-c", SESSION, json.dumps(settings)],
        cwd=tmp_path_factory.mktemp("spark"),
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    ) as process:
        yield process


@pytest.fixture
def sql(spark, site):  # noqa: F811 the imported fixture
    def sql(statement):
        spark.stdin.write(statement.format(f"delta.`{site.folder}/table`") + "\n")
        line = next(line for line in spark.stdout if line.startswith("rows "))
        return json.loads(line.removeprefix("rows "))

    return sql


@pytest.fixture
def night(site, sql):  # noqa: F811 the imported fixture
    def night(numbers, *options, code=0, **fields):
        times = [1_700_000_000_000 + n * 86_400_000 for n in numbers]
        site.send([{"n": n, **fields} for n in numbers], times=times)
        site.export("table", "--format=delta", *options, code=code)
        return site.err if code else [n for (n,) in sql("SELECT n FROM {} ORDER BY n")]

    return night


def test_maintenance_between_exports(sql, night, monkeypatch):
    monkeypatch.setattr("ringlog.services.delta.table.OPEN_DAYS", 2)
    assert night([0, 1, 2], "--partition-by=day", at="2024-07-01T12:00:00") == [0, 1, 2]
    retention = "'delta.setTransactionRetentionDuration' = 'interval 30 days'"
    sql(f"ALTER TABLE {{}} SET TBLPROPERTIES ({retention}, 'delta.checkpointInterval' = '2')")
    sql("DELETE FROM {} WHERE n = 2")
    sql("ALTER TABLE {} ADD COLUMNS (i INT, d DECIMAL(10,2), m MAP<STRING,INT>)")
    good = sql("DESCRIBE HISTORY {} LIMIT 1")[0][0]
    assert night([1], i=3, d=12.5, m={"a": 1}) == [0, 1, 1]
    sql(f"RESTORE TABLE {{}} TO VERSION AS OF {good}")
    assert "RESTORE" in night([4], code=3)
    assert night([], "--accept=rewound") == [0, 1, 1, 4]
    sql("OPTIMIZE {}")
    sql("VACUUM {} RETAIN 0 HOURS")
    assert night([5]) == [0, 1, 1, 4, 5]
    assert sql("SELECT d, m FROM {} WHERE i = 3") == [["12.50", {"a": 1}]]


def test_errors_name_column_mapping_and_clustering(sql, night):
    night([0], old=1)
    sql("ALTER TABLE {} SET TBLPROPERTIES ('delta.columnMapping.mode' = 'name')")
    sql("ALTER TABLE {} RENAME COLUMN old TO renamed")
    assert "column mapping" in night([1], old=2, code=1)
    sql("ALTER TABLE {} ADD COLUMNS (old INT)")
    assert night([]) == [0, 1]
    assert sql("SELECT renamed, old FROM {} ORDER BY n") == [[1, None], [None, 2]]
    sql("ALTER TABLE {} CLUSTER BY (n)")
    assert "clustering" in night([2], code=1)
