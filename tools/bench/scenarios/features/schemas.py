"""`ringlog bench schemas`: measure the start of a schema registry that has many schemas.

The registry's entries are written straight to its topic, which is much faster than its REST API.
A start lasts from spawning the process until it has served the last schema.
"""

import json
import time
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

import msgspec

from ringlog.client import BatchProducer
from ringlog.services.schema_registry.checkers import Job, Source
from ringlog.services.schema_registry.state import FORMAT, Entry, Registered, Schema
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import PROGRAM
from ringlog.tools.launch.peer_servers import Server
from ringlog.tools.launch.ports import HOST, free_port

TOPIC = "schemas"
FIELDS = 10
_COLUMNS = {"start_s": "Start, s", "cpu_s": "CPU time, s", "rss_mib": "Memory, MiB"}


def measure(folder: Path | None, *, schemas: int, runs: int) -> dict[str, Grid]:
    """Start a registry `runs` times without schemas, and `runs` times with `schemas`."""
    rows = {}
    with working_directory(folder, 1000 * schemas) as workdir, running_broker(workdir) as address:
        for count in (0, schemas):  # the first start creates the topic
            _fill(address, count)
            starts = [_start(workdir, address, count) for _ in range(runs)]
            medians = map(median, zip(*starts, strict=True))
            rows[f"{count:,} schemas"] = dict(zip(_COLUMNS, medians, strict=True))
    return {"start": Grid("Start of the schema registry", _COLUMNS, rows)}


def _fill(address: str, count: int) -> None:
    from ringlog.services.schema_registry import checks  # needs the `schemas` extra

    fields = [{"name": f"field_{number}", "type": "string"} for number in range(FIELDS)]
    with BatchProducer(address) as producer:
        for offset in range(count):
            text = json.dumps({"type": "record", "name": f"Event{offset}", "fields": fields})
            parsed = checks.run(Job("parse", Source("AVRO", text, (), ())))
            schema = Schema("AVRO", parsed.text, (), parsed.digest)
            change = Registered(f"events-{offset}-value", 1, offset + 1, schema)
            producer.send(TOPIC, msgspec.json.encode(Entry(FORMAT, offset, 1, change)))


def _start(workdir: Path, address: str, count: int) -> tuple[float, float, float]:
    port = free_port()
    options = ("-b", address, "--topic", TOPIC, "--listen", f"{HOST}:{port}")
    with (
        Server(workdir, [*PROGRAM, "schema-registry", *options], port) as server,
        closing(HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection,
    ):
        connection.request("GET", f"/schemas/ids/{count}" if count else "/subjects")
        if (status := connection.getresponse().status) != HTTPStatus.OK:
            raise invalid(f"the schema registry answered with status {status}")
        usage = usage_of(server.pid)
        return time.monotonic() - server.started_at, usage.cpu_s, usage.rss_bytes / 2**20
