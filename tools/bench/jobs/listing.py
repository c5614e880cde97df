"""`ringlog bench listing`: the broker's CPU time for a list of all topics, by user.

Pattern consumers ask for that list every few seconds, on the thread that serves everyone. Every
tenth topic holds dead letters. Both users have rules for 150 names; one may also see all topics.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median

from ringlog.client import Admin, Credentials
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import invalid
from ringlog.tools.bench.security import make_keys
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port

OWN_NAMES = 150
SETTLE_S = 0.1
"""The pause between a change and the listing, in which the broker finishes the change."""
_PASSWORD = "benchmark password"  # noqa: S105 for a broker on loopback that lives a minute
_COLUMNS = {
    "same": "Unchanged, ms",
    "topics": "After a new topic, ms",
    "acls": "After a new ACL, ms",
}
_USERS = {"operator": "administrator", "team": "team", "auditor": "team that sees all"}


def measure(folder: Path | None, *, topics: int, runs: int) -> dict[str, Grid]:
    """List the topics `runs` times as each user, through both protocols."""
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, 50_000 * topics))
        kafka = f"{HOST}:{free_port()}"
        options = (*make_keys(workdir / "keys"), "--kafka-listen", kafka)
        broker = stack.enter_context(running_process(BrokerProcess(workdir, options)))
        admin_key = Credentials.load(workdir / "keys" / "admin.key")
        admin = stack.enter_context(Admin(broker.address, credentials=admin_key))
        _create_topics(admin, topics)
        listings: dict[str, Callable[[], int]] = {}
        for user, label in _USERS.items():
            key = _add_user(admin, user, admin_key)
            own = stack.enter_context(Admin(broker.address, credentials=key))
            listings[f"ringlog, {label}"] = partial(_count, admin if user == "operator" else own)
            listings[f"Kafka protocol, {label}"] = _kafka_listing(kafka, user)
        numbers = count()
        changes: dict[str, Callable[[], object]] = {
            "same": lambda: None,
            "topics": lambda: admin.create_topic(f"new-{next(numbers)}"),
            "acls": lambda: admin.allow("team", "read", topic=f"later-{next(numbers)}"),
        }
        costs = {label: {column: list[float]() for column in changes} for label in listings}
        for _ in range(runs):
            for column, change in changes.items():
                for label, listing in listings.items():
                    change()
                    costs[label][column].append(_cost_ms(broker.pid, listing))
    rows = {label: {k: median(v) for k, v in costs[label].items()} for label in sorted(costs)}
    return {"listing": Grid(f"Broker CPU time to list {topics:,} topics", _COLUMNS, rows)}


def _create_topics(admin: Admin, topics: int) -> None:
    for number in range(topics):
        if number % 10 == 9:
            admin.create_dead_letter_topic(f"events-{number - 1}", "workers")
        else:
            admin.create_topic(f"events-{number}")


def _add_user(admin: Admin, user: str, admin_key: Credentials) -> Credentials:
    key = Credentials.generate(user, admin_key.broker_keys)
    admin.add_user(user, key.public_key)
    admin.set_password(user, _PASSWORD)
    if user == "operator":  # Kafka clients cannot log in as the built-in administrator
        admin.allow(user, "all", topic="*", group="*", cluster=True)
    else:
        admin.allow(user, "read,write", topic=[f"events-{n}" for n in range(OWN_NAMES)])
    if user == "auditor":
        admin.allow(user, "describe", topic="*", group="*")
    return key


def _count(admin: Admin) -> int:
    return len(admin.list_topics())


def _kafka_listing(address: str, user: str) -> Callable[[], int]:
    from confluent_kafka.admin import AdminClient

    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": user, "sasl.password": _PASSWORD}
    where = {"bootstrap.servers": address, "security.protocol": "SASL_PLAINTEXT"}
    client = AdminClient({**where, **login, "log_level": 0})
    return lambda: len(client.list_topics(timeout=60).topics)


def _cost_ms(pid: int, listing: Callable[[], int]) -> float:
    time.sleep(SETTLE_S)
    before_ns = _cpu_ns(pid)
    if not listing():
        raise invalid("a listing was empty")
    time.sleep(0.005)  # a thread's time is counted when it next waits
    return (_cpu_ns(pid) - before_ns) / 1e6


def _cpu_ns(pid: int) -> int:
    """Return a process's CPU time. That in /proc/PID/stat is too coarse for one request."""
    return time.clock_gettime_ns(~pid << 3 | 2)  # Linux's clock_getcpuclockid
