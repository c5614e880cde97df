"""`ringlog bench keys`: measure the share of its throughput that a broker keeps with keys.

Two brokers take turns. One has no keys. On the other, the client is an ordinary user, so its
requests are encrypted and checked against ACLs. Every produce run fills a new topic, and a consume
run later reads that topic and checks the number and size of its records.
"""

from contextlib import ExitStack, closing
from pathlib import Path

from ringlog.tools.bench import security
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.driver import Meter, invalid
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.peers.ringlog_driver import RinglogDriver
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

PRIMING_RECORDS = 100
"""Records sent to a new topic before the clock starts, so that the client knows its partitions."""


class _Runs:
    """The produce and consume runs on one broker."""

    def __init__(self, driver: RinglogDriver, pid: int, rows: list[Row]) -> None:
        self._driver, self._meter, self._rows = driver, Meter(pid), rows
        self._produced = self._consumed = 0

    def produce(self) -> float:
        self._produced += 1
        self._driver.create_topic(topic := f"bench{self._produced}")
        for rows in (self._rows[:PRIMING_RECORDS], self._rows):
            self._driver.produce(topic, rows, self._meter)
        return 1e6 / self._meter.costs[-1].elapsed_us

    def consume(self) -> float:
        self._consumed += 1
        stored = self._rows[:PRIMING_RECORDS] + self._rows
        size = self._driver.consume(f"bench{self._consumed}", len(stored), self._meter)
        if size != (sent := total_value_bytes(stored)):
            raise invalid(f"the broker delivered {size:,} bytes instead of {sent:,}")
        return 1e6 / self._meter.costs[-1].elapsed_us


def measure(folder: Path | None, *, rows: list[Row], runs: int) -> dict[str, Comparison]:
    """Compare the two brokers. The result has the entries `produce` and `consume`."""
    size_bytes = total_value_bytes(rows)
    with working_directory(folder, 2 * (runs + 1) * size_bytes) as workdir, ExitStack() as stack:
        options = security.make_keys(workdir)
        secured = stack.enter_context(running_process(BrokerProcess(workdir, options, name="keys")))
        plain = stack.enter_context(running_process(BrokerProcess(workdir, name="no-keys")))
        key = security.add_user(workdir, secured.address)
        sides = {}
        for name, broker, credentials in (("keys", secured, key), ("no keys", plain, "")):
            driver = stack.enter_context(closing(RinglogDriver(broker.address, credentials)))
            sides[name] = _Runs(driver, broker.pid, rows)
        return {
            what: compare(
                what,
                [Side(name, getattr(one, what)) for name, one in sides.items()],
                runs=runs,
                records=len(rows),
                value_bytes=size_bytes // len(rows),
            )
            for what in ("produce", "consume")
        }
