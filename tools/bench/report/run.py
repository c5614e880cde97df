"""Run the report's scenarios, each in its own process so that a failure affects no other."""

import json
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ringlog import speedups
from ringlog.tools.bench.machine import stolen_cpu_s
from ringlog.tools.launch.broker_process import PROGRAM
from ringlog.tools.launch.signals import child_preexec_fn

_STOP_S = 5
_BESIDE_KAFKA = {"peers", "steady", "transactions", "retention", "share-groups"}


class Step(NamedTuple):
    """One `ringlog bench` command."""

    words: str
    tiny: str
    """Options that override the sizes, to check that the step works."""
    limit_s: int = 300
    takes_logs: bool = False

    @property
    def compares_with_kafka(self) -> bool:
        """Whether the scenario has rows for Kafka, which it skips if Kafka is not installed."""
        return self.words.split()[0] in _BESIDE_KAFKA


_FEW = "--records 200 --runs 1"
_FEW_REQUESTS = f"{_FEW} --warm-up 0 --requests 200"
_MIRROR = "mirror --value-bytes 200 --partitions 6 --records 500000 --runs 3 --failover-after 15"
_BRIEF_MIRROR = f"{_FEW} --failover-after 5"
STEPS = {
    "json": Step(
        "peers --only json --brokers kafka --records 100000 --runs 21",
        f"{_FEW} --warm-up 0",
        limit_s=1200,
        takes_logs=True,
    ),
    "peers": Step(
        "peers --only bulk,latency,requests,transactions --runs 3",
        _FEW_REQUESTS,
        limit_s=1800,
        takes_logs=True,
    ),
    "shapes": Step(
        "peers --only shapes --brokers kafka --records 100000 --runs 11 --warm-up 10",
        f"{_FEW} --warm-up 0",
        limit_s=1200,
        takes_logs=True,
    ),
    "secured": Step(
        "peers --keys --only latency,requests --runs 3", _FEW_REQUESTS, 700, takes_logs=True
    ),
    "replicated-requests": Step(
        "peers --replicas 3 --only requests --runs 3", _FEW_REQUESTS, 800, takes_logs=True
    ),
    "replicated": Step(
        "peers --replicas 3 --brokers kafka --runs 3", f"{_FEW} --warm-up 0", 700, takes_logs=True
    ),
    "secured-cluster": Step(
        "peers --replicas 3 --keys --runs 3", f"{_FEW} --warm-up 0", 1500, takes_logs=True
    ),
    "recovery": Step("recovery", "--batches 20", limit_s=600),
    "transactions": Step("transactions --records 0", "--aborted 100", 360, takes_logs=True),
    "delivery": Step("delivery", "--records 5 --partitions 12"),
    "idle-member": Step("idle-member", "--partitions 12 --seconds 1"),
    "idle-consumers": Step("idle-consumers", "--consumers 2 --seconds 1"),
    "idle": Step("idle --seconds 10", "--partitions 3 --seconds 1"),
    "start": Step(
        "start --partitions 10000 --megabytes 200 --runs 1",
        "--partitions 3 --megabytes 1",
        limit_s=700,
    ),
    "sends": Step("sends --records 100000", _FEW, takes_logs=True),
    "handlers": Step("handlers --records 100000", _FEW, takes_logs=True),
    "workers": Step("workers --records 100000", _FEW, limit_s=600),
    "stages": Step("stages --runs 3 --warm-up 5", f"{_FEW} --warm-up 0", limit_s=600),
    "waiting": Step(
        "waiting --wait-ms 100 2000 --seconds 3",
        "--handlers 4 --wait-ms 5 20 --seconds 1",
        takes_logs=True,
    ),
    "steady": Step(
        "steady --runs 3 --warm-up 5",
        "--rate 500 --seconds 1 --runs 1 --warm-up 0",
        takes_logs=True,
    ),
    "reads": Step("reads --records 200000 --runs 3", _FEW),
    "backlogs": Step("backlogs", _FEW),
    "pools": Step("pools", "--records 5"),
    "values": Step("values", "--records 200 --runs 1"),
    "listing": Step("listing", "--topics 10 --runs 1"),
    "schemas": Step("schemas", "--schemas 20 --runs 1"),
    "backup": Step("backup", f"{_FEW} --megabytes 1", limit_s=400, takes_logs=True),
    "tiering": Step("tiering", f"{_FEW} --megabytes 1", limit_s=1500, takes_logs=True),
    "scheduled": Step("scheduled", "--pending 9 --rate 9 --seconds 1", 400, takes_logs=True),
    "celery": Step("celery --records 2000 --runs 3", _FEW, takes_logs=True),
    "lone-records": Step("lone-records", "--records 3 --runs 1"),
    "import": Step(
        "import --records 2000000 --single-records 2000000 --runs 3",
        f"{_FEW} --single-records 200 --warm-up 0",
        limit_s=700,
    ),
    "share-groups": Step(
        "share-groups --runs 3 --warm-up 10", f"{_FEW} --warm-up 0", limit_s=400, takes_logs=True
    ),
    "retention": Step(
        "retention --warm-up 5",
        "--runs 1 --records 20000 --seconds 1 --segment-bytes 1MiB --warm-up 0",
        limit_s=400,
        takes_logs=True,
    ),
    "keys": Step("keys --runs 5", _FEW, takes_logs=True),
    "metrics": Step("metrics --batches 1000 --runs 5", "--batches 5 --runs 1"),
    "dead-letters": Step("dead-letters --records 20000 --runs 3", _FEW),
    "pubsub": Step("pubsub --consumers 100 --runs 3", "--consumers 2 --sends 5 --runs 1"),
    "compaction": Step("compaction --records 100000", "--records 40"),
    "queue": Step("queue --records 2000 --runs 3", _FEW),
    "mirror": Step(_MIRROR, _BRIEF_MIRROR),
    "distant-mirror": Step(f"{_MIRROR} --round-trip-ms 50", _BRIEF_MIRROR),
}
"""The steps by name. The most important come first, because the time may run out."""
DEFAULT_STEPS = [
    one
    for one in STEPS
    if one
    not in {
        "json",
        "shapes",
        "secured",
        "secured-cluster",
        "replicated-requests",
        "recovery",
        "retention",
        "share-groups",
        "values",
        "sends",
        "handlers",
        "workers",
        "stages",
        "waiting",
        "steady",
        "reads",
        "backlogs",
        "pools",
        "idle-consumers",
        "lone-records",
        "listing",
        "tiering",
        "mirror",
        "distant-mirror",
    }
]
"""The default of `--only`, which stays as it was released."""


def run(
    names: Sequence[str],
    out: Path,
    tell: Callable[[str], None],
    *,
    data_dir: Path | None,
    logs: Path | None,
    seconds: float,
    tiny: bool,
) -> dict[str, str]:
    """Save each step's result as `out/NAME.json`. Return why each of the others has none.

    A step that fails leaves its earlier result in place.
    """
    failures, deadline_s = {}, time.monotonic() + seconds - _STOP_S
    for name in names:
        step, began_s = STEPS[name], time.monotonic()
        words = f"bench {step.words} {step.tiny * tiny}".split()
        shown = ["ringlog", *words]
        if logs is not None and step.takes_logs:
            words += ["--logs", str(logs)]
            shown += ["--logs", "FOLDER"]
        if data_dir is not None:
            words += ["--data-dir", str(data_dir)]
        tell(f"{name}: {' '.join(shown)}")
        stolen_before_s = stolen_cpu_s()
        try:
            result = json.loads(_output(words, min(step.limit_s, deadline_s - began_s)))
        except (ChildProcessError, ValueError) as error:
            failures[name] = str(error)
        else:
            stolen_s = stolen_cpu_s() - stolen_before_s
            result["stolen_share"] = stolen_s / (time.monotonic() - began_s)
            result["codec"] = speedups.describe()  # the step has the same Python and environment
            (out / f"{name}.json").write_text(json.dumps({"command": " ".join(shown), **result}))
        tell(f"{name}: {failures.get(name, 'done')} ({time.monotonic() - began_s:.0f} s)")
    return failures


def _output(words: Sequence[str], limit_s: float) -> bytes:
    if limit_s <= 0:
        raise ChildProcessError("no time was left")
    with subprocess.Popen(
        [*PROGRAM, *words, "--json"],
        stdout=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=child_preexec_fn(),  # noqa: PLW1509 the function takes no locks
    ) as process:
        try:
            output, _ = process.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired:
            raise ChildProcessError(f"stopped after {limit_s:.0f} s") from None
        finally:
            process.terminate()  # it then stops its servers and removes their data
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            process.kill()
    if process.returncode:
        raise ChildProcessError(f"exited with code {process.returncode}")
    return output
