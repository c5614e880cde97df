"""From one PostgreSQL database to another, through faults of relays, broker and database."""

import itertools
import random
import re
import signal
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
import sqlalchemy as sa

from ringlog.client import Consumer
from ringlog.idempotency import idempotent
from ringlog.testing import LocalBroker
from tests.features.outbox.shop import IMPATIENT, Account, Shop, outbox, relay_process
from tests.fixtures.seeds import seeds
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

ACCOUNTS = 8
FAULTS = ("kill", "kill_before_delete", "overlap", "freeze", "crash_broker", "crash_database")
FORGETFUL = (
    "from ringlog._outbox import position; read = position.read_position;"
    "position.read_position = lambda *arguments: read(*arguments) and None;"
    "from ringlog.tools.cli import main; main()"
)


class World:
    """Writers that count up accounts, a relay, and a consumer that copies the counts."""

    def __init__(self, stack, postgres, folder, seed, program):
        self._stack, self._postgres, self._program = stack, postgres, program
        self._rng = random.Random(seed)
        self._logs = (folder / f"relay-{number}.log" for number in itertools.count())
        self.source = stack.enter_context(closing(Shop(postgres.new_database())))
        self.copy = stack.enter_context(closing(Shop(postgres.new_database())))
        for shop in (self.source, self.copy):
            shop.sql(f"INSERT INTO account SELECT n, 0 FROM generate_series(1, {ACCOUNTS}) n")
        self.source.sql(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
            "IF EXISTS (SELECT FROM gone) THEN RAISE 'no deletes'; END IF; RETURN NULL; END $$"
        )
        self.broker = stack.enter_context(LocalBroker())
        self.broker.create_topic("counts", 3)
        self.relay = self._start_relay()

    def _start_relay(self):
        relay = self._spawn("--name=shop")
        relay.wait_for_log("relaying as")
        return relay

    def _spawn(self, *options):
        address, log = self.broker.address, next(self._logs)
        relay = relay_process(log, self.source, address, *options, program=self._program)
        return self._stack.enter_context(relay)

    def write(self, seed, stop):
        rng = random.Random(seed)
        while not stop.wait(0.02):
            with suppress(sa.exc.DBAPIError), self.source.sessions() as session:
                account = session.get(Account, rng.randint(1, ACCOUNTS), with_for_update=True)
                account.version += 1
                outbox.send(session, "counts", account.version, key=str(account.id))
                time.sleep(rng.choice([0, 0, 0.01, 0.1]))  # so that ids commit out of order
                if rng.random() < 0.9:
                    session.commit()

    def consumer(self):
        return Consumer(
            "counts",
            bootstrap_servers=self.broker.address,
            group_id="copy",
            pause_on_outage=True,
            pause_on=[sa.exc.DBAPIError],
        )

    def count(self, record):
        session = self.copy.store.session
        session.get(Account, int(record.key), with_for_update=True).version += 1
        outbox.send(session, "copied", int(record.value))

    def wait_for_progress(self):
        """Wait until the relay has delivered a row that is inserted after this call."""
        (last,) = self.source.sql("SELECT nextval('ringlog_outbox_id_seq')")
        until(lambda: self.source.sql("SELECT last_value FROM ringlog_outbox_id_seq")[0] > last + 9)
        old = f"SELECT id FROM ringlog_outbox WHERE id <= {last + 9}"
        until(lambda: not self.source.sql(old), lambda: self.relay.log)
        time.sleep(self._rng.uniform(0, 0.1))

    def kill(self):
        self.relay.kill()
        self.relay.wait()
        self.relay = self._start_relay()

    def kill_before_delete(self):
        self.source.sql(
            "CREATE TRIGGER fail AFTER DELETE ON ringlog_outbox REFERENCING OLD TABLE AS gone "
            "EXECUTE FUNCTION fail()"
        )
        self.relay.wait_for_log("no deletes")
        self.relay.kill()
        self.relay.wait()
        self.source.sql("DROP TRIGGER fail ON ringlog_outbox")
        self.relay = self._start_relay()

    def overlap(self):
        self.relay = self._start_relay()

    def freeze(self):
        frozen = self.relay
        frozen.send_signal(signal.SIGSTOP)
        self.relay = self._start_relay()
        self.wait_for_progress()
        frozen.send_signal(signal.SIGCONT)
        assert frozen.exit_code() != 0
        assert "taken over" in frozen.log

    def crash_broker(self):
        self.broker.kill()
        time.sleep(self._rng.uniform(0, 1))
        self.broker.restart()

    def crash_database(self):
        self._postgres.stop("immediate")
        self.relay.wait_for_log("waiting for the database")
        self._postgres.start()


class RedundantWorld(World):
    """Two relays run all the time. A relay that is killed is replaced by a waiting relay."""

    def __init__(self, *arguments):
        self.relays = []
        super().__init__(*arguments)

    def _start_relay(self):
        self.relays = [one for one in self.relays if one.poll() != -signal.SIGKILL]
        while len(self.relays) < 2:
            self.relays.append(self._spawn("--name=shop", "--redundant"))
            until(lambda: re.search("relaying as|standing by", self.relays[-1].log))
        return self.relays[0]

    def wait_for_progress(self):
        super().wait_for_progress()
        assert [one.poll() for one in self.relays] == [None, None]
        # Each line begins with its time.
        self.relay = max(self.relays, key=lambda one: re.findall(".*relaying as", one.log)[-1:])

    def freeze(self):
        frozen = self.relay
        count = frozen.log.count("has taken over")
        frozen.send_signal(signal.SIGSTOP)
        self.wait_for_progress()
        frozen.send_signal(signal.SIGCONT)
        frozen.wait_for_log("has taken over", count + 1)


def run(postgres, folder, seed, faults, program=("-m", "ringlog"), kind=World):
    """Check the copy, and return each account's versions as committed and as stored."""
    with ExitStack() as stack:
        world = kind(stack, postgres, folder, seed, program)
        handler = idempotent(world.copy.store, name="count")(world.count)
        stop = threading.Event()
        with ThreadPoolExecutor(4) as threads, world.consumer() as consumer:
            running = [threads.submit(world.write, seed * 3 + n, stop) for n in range(3)]
            running.append(threads.submit(consumer.run, handler))
            try:
                for fault in faults:
                    world.wait_for_progress()
                    getattr(world, fault)()
                world.wait_for_progress()
            finally:
                stop.set()
        for one in running:
            one.result()
        until(lambda: not world.source.waiting(), lambda: world.relay.log)
        assert world.relay.poll() is None, world.relay.log
        stored = defaultdict(list)
        for record in world.broker.records("counts"):
            handler(record)  # most of these have been handled already
            stored[int(record.key)].append(int(record.value))
        versions = "SELECT version FROM account ORDER BY id"
        committed = world.source.sql(versions)
        assert world.copy.sql(versions) == committed
        assert len(world.copy.waiting()) == sum(committed) > 0
    expected = [list(range(1, version + 1)) for version in committed]
    return expected, [stored[account] for account in range(1, ACCOUNTS + 1)]


@seeds(0)
def test_each_commit_is_stored_once_in_order_and_takes_effect_once(postgres, tmp_path, seed):
    faults = random.Random(seed).sample(FAULTS, len(FAULTS))
    committed, stored = run(postgres, tmp_path, seed, faults)
    assert stored == committed


@pytest.mark.long
@seeds(0)
def test_the_same_holds_with_two_relays(postgres, tmp_path, seed):
    faults = [one for one in random.Random(seed).sample(FAULTS, len(FAULTS)) if one != "overlap"]
    committed, stored = run(postgres, tmp_path, seed, faults, ("-c", IMPATIENT), RedundantWorld)
    assert stored == committed


def test_relay_that_forgets_its_position_is_caught(postgres, tmp_path):
    committed, stored = run(postgres, tmp_path, 0, ["kill_before_delete"], ("-c", FORGETFUL))
    assert sum(map(len, stored)) > sum(map(len, committed))
