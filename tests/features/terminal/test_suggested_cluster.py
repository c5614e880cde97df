"""A command that ringlog suggests acts on the cluster that the user named."""

import ast
import json
import logging
import re
import shlex
import subprocess

import click
import httpx
import pytest
from confluent_kafka import Consumer, TopicPartition

from ringlog.client import Admin, BatchProducer
from ringlog.storage.suggestions import COMMAND, NamedCluster, for_named_cluster, name_cluster
from ringlog.testing import LocalBroker
from ringlog.tools.cli.output import ADVICE, show_warnings
from ringlog.tools.cli.terminal import layout
from tests.features.terminal.conftest import fail_records
from tests.fixtures.console import console_for
from tests.fixtures.processes import command, environment
from tests.fixtures.terminals import in_terminal
from tests.fixtures.waiting import until
from tests.repo.source_tree import ROOT, assert_none, files
from tests.repo.test_commands import ALL

STAGING = NamedCluster(context="staging", servers="s:1", context_credentials="s.key")
SITES = NamedCluster(servers="HOST:PORT", source_credentials="s.key", target_credentials="t.key")
LOOKS_LIKE_ADVICE = "run ringlog topic delete orders"


@pytest.fixture
def broker():
    with LocalBroker() as started:  # in another process, and with a Kafka listener
        yield started


@pytest.fixture
def named():
    yield name_cluster
    name_cluster(NamedCluster())


@pytest.fixture
def staging(shop, broker, piped):
    assert piped("context", "add", "staging", "-b", broker.address).code == 0
    return lambda *words: piped(*words, "--context", "staging")


def bare_commands(text):
    return re.findall(rf"{COMMAND}(?! --context staging)", text)


@pytest.mark.parametrize("option", ["--context", "-b"])
def test_a_pasted_reset_rewinds_the_named_cluster(
    option, staging, shop, broker, piped, monkeypatch
):
    with LocalBroker() as production, Admin(production.address) as admin:
        production.produce("orders", "one")
        admin.reset_group("billing", "orders", "latest", create=True)
        monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", production.address)
        consume = (
            "consume",
            "orders",
            "--group",
            "billing",
            "--ack",
            "--from-beginning",
            "--until-end",
        )
        refusal = piped(*consume, option, broker.address if option == "-b" else "staging").err
        assert piped(*shlex.split(re.search(r"run: ringlog (.*)", refusal)[1])).code == 0
        assert admin.describe_group("billing").lag == 0
        assert shop.describe_group("billing").lag == 10
        assert "run: ringlog group reset billing orders --to" in piped(*consume).err


def test_a_brokers_hint_gains_the_key_file_but_never_a_key(piped, tmp_path):
    assert piped("keys", "init", tmp_path / "my keys").code == 0
    key_file = tmp_path / "my keys/admin.key"
    secret = re.search(r"secret\w*\W+([0-9a-f]{64})", key_file.read_text())[1]
    broker_key = str(key_file.with_name("broker.key"))
    with LocalBroker(broker_key=broker_key, credentials=str(key_file)) as secured:
        describe = ("topic", "describe", "orders", "-b", secured.address, "--credentials")
        error = piped(*describe, key_file).err
        assert secret not in error
        assert piped(*shlex.split(re.search(r"run ringlog (.*?), or", error)[1])).code == 0
        assert piped(*describe, key_file).code == 0
        assert f"--credentials {secret}" not in piped(*describe, secret).err


def test_a_terminal_also_gets_the_environments_cluster(piped):
    with LocalBroker(keys=True) as secured:
        variables = {
            "RINGLOG_BOOTSTRAP_SERVERS": secured.address,
            "RINGLOG_CREDENTIALS": str(secured.credentials),
        }
        error = in_terminal("topic", "describe", "orders", **variables).text
        assert piped(*shlex.split(re.search(r"run ringlog (.*?), or", error)[1])).code == 0
        assert in_terminal("topic", "describe", "orders", **variables).code == 0


def test_backup_hints_keep_the_store(broker, piped, tmp_path):
    url = (tmp_path / "store").as_uri()
    with LocalBroker(object_store=url) as production:
        production.produce("orders", "one")
        assert piped("backup", "now", "-b", production.address).code == 0
    for line in (
        f"restore --target {broker.address} --topics typo",
        f"backup delete -b {broker.address} --cluster typo --yes",
        "backup verify --topics typo",
    ):
        error = piped(*line.split(), "--from", url).err
        pasted = re.search(r"see ringlog (backup list [^,;\n]*)", error)[1]
        assert (piped(*shlex.split(pasted)).code, broker.address in pasted) == (0, False), line
    for spare in tmp_path.glob("store/*/spares/*"):
        spare.write_text("damage")
    verdict = piped("backup", "verify", "--from", url).out
    assert "ringlog backup now -b HOST:PORT --full" in verdict
    assert f"ringlog restore --from {url} --target HOST:PORT --skip-damaged" in verdict


def test_hints_of_a_standby_keep_its_key_file_and_its_contexts_guard(broker, piped, tmp_path):
    with LocalBroker(keys=True) as standby:
        broker.produce("orders", "one")
        key = str(standby.credentials)
        sites = ("--source", broker.address, "--target", standby.address)
        with subprocess.Popen(
            command("mirror", "run", *sites, "--target-credentials", key), env=environment()
        ) as mirror:
            try:
                named = ("-b", standby.address, "--credentials", key)
                until(lambda: "orders" in piped("topic", "list", *named).out)
            finally:
                mirror.terminate()
        assert piped("context", "add", "dr", *named, "--confirm").code == 0
        (tmp_path / "rows").write_text("two\n")
        error = piped("produce", "orders", tmp_path / "rows", "--context", "dr").err
        pasted = re.search(r"ringlog (mirror promote[^;\n]*)", error)[1]
        assert piped(*shlex.split(pasted)).code == 2
        with LocalBroker() as third:
            sites = ("--source", standby.address, "--target", third.address)
            error = piped("mirror", "run", *sites, "--source-credentials", key).err
        assert f"promote --target-credentials {key} --force --target SOURCE" in error


def test_tables_json_and_terminals_show_complete_commands(staging, broker, tmp_path):
    kafka = Consumer({"bootstrap.servers": broker.kafka_address, "group.id": "ahead"})
    kafka.commit(offsets=[TopicPartition("orders", 0, 500)], asynchronous=False)
    kafka.close()
    producer = BatchProducer(broker.address, transactional_id="open")
    with producer, producer.transaction() as transaction:
        transaction.send("orders", b"held back", partition=1)
        producer.flush()
        for line in (
            "group describe ahead",
            "group describe ahead --json",
            "topic describe orders",
        ):
            shown = "".join(staging(*line.split())[1:])
            assert (" --context staging" in shown, bare_commands(shown)) == (True, []), line
        words = ("topic", "describe", "orders", "--context", "staging")
        for columns in (60, 80):
            screen = in_terminal(*words, columns=columns, XDG_CONFIG_HOME=str(tmp_path))
            assert "list --context" in screen.text


def test_records_reasons_and_names_stay_as_they_are(staging, shop, broker):
    text = LOOKS_LIKE_ADVICE
    with BatchProducer(broker.address) as producer:
        producer.send("orders", text, key=text, partition=1, headers=[("hint", text.encode())])
        producer.schedule("orders", text.encode(), delay_ms=3_600_000).result()
    fail_records(broker.address, "orders", "billing", lambda _: text)
    kafka = Consumer({"bootstrap.servers": broker.kafka_address, "group.id": text})
    kafka.commit(offsets=[TopicPartition("orders", 0, 1)], asynchronous=False)
    kafka.close()
    for line in (
        "consume orders --from-beginning --until-end",
        "consume orders --from-beginning --until-end --format json",
        "dlq show orders billing",
        "dlq show orders billing --json",
        "dlq show orders billing --record 1@0",
        "dlq redrive orders billing --dry-run",
        "scheduled list orders",
        "scheduled list orders --json",
        "group list",
        "topic delete orders --dry-run",
        f"group describe {text!r} --json",
        f"group delete {text!r}",
    ):
        shown = "".join(staging(*shlex.split(line))[1:])
        assert (text in shown, "--context" in shown) == (True, False), line
    missing = staging("group", "describe", text).err
    assert f"{text!r} does not exist" in missing
    assert missing.endswith("ringlog group list --context staging\n")


def test_the_consoles_pages_name_the_cluster(shop, broker, named):
    named(STAGING)
    with console_for(broker.address) as url:
        page = httpx.get(f"{url.rstrip('/')}/groups/nobody", trust_env=False).text
    assert "ringlog group list --context staging" in page


HANDLER = f"""
import json, logging, os, sys
from ringlog.client import Record, RejectRecord

class Lines(logging.Formatter):
    def format(self, record):
        return json.dumps(record.getMessage())

handler = logging.FileHandler("log")
handler.setFormatter(Lines())
logging.basicConfig(handlers=[handler])

with open("started", "w") as file:
    json.dump([sys.argv, dict(os.environ)], file)

def handle(record: Record):
    logging.getLogger("app").warning("app: {LOOKS_LIKE_ADVICE}")
    if record.offset == 0:
        raise RejectRecord("{LOOKS_LIKE_ADVICE}")
    raise ConnectionRefusedError("{LOOKS_LIKE_ADVICE}")
"""


def test_the_log_of_a_workers_process_changes_only_in_ringlogs_words(staging, broker, tmp_path):
    (tmp_path / "app.py").write_text(HANDLER)
    log = tmp_path / "log"
    log.touch()
    words = "worker app:handle --topic orders --topic later --group new --processes 1"
    with BatchProducer(broker.address) as producer:  # the third failure in a row is reported
        producer.send_many("orders", [b"{}"] * 3, [b"x", b"y", b"z"], partition=0)
    shell = environment(XDG_CONFIG_HOME=str(tmp_path))
    with subprocess.Popen(
        command("--context", "staging", *words.split()), cwd=tmp_path, env=shell
    ) as worker:
        try:
            until(lambda: "ringlog topic create" in log.read_text(), log.read_text)
            assert staging("topic", "create", "later").code == 0
            until(lambda: "slowed down after" in log.read_text(), log.read_text)
            until(lambda: "waiting" in staging("group", "describe", "new").out)
            assert LOOKS_LIKE_ADVICE in staging("group", "describe", "new").err
            groups = in_terminal("group", "list", "--context", "staging", **shell)
            assert ["new", "waiting"] in [row[:2] for row in groups.rows]
        finally:
            worker.terminate()
    entries = [json.loads(line) for line in log.read_text().splitlines()]
    assert any("ringlog topic create --context staging later" in one for one in entries)
    for start in ("app: ", "it was rejected: ", "ConnectionRefusedError: "):
        assert any(start + LOOKS_LIKE_ADVICE in one for one in entries), start
    # After a rollback, an older release gets these arguments. The application's own commands
    # get these variables.
    arguments, variables = json.loads((tmp_path / "started").read_text())
    assert "--group=new" in arguments
    assert not [one for one in (*arguments, *variables.values()) if '"staging"' in one]


def test_a_log_record_keeps_its_template_and_its_other_arguments(named, caplog):
    show_warnings()
    named(NamedCluster(credentials="100%d.key"))
    log, error = logging.getLogger("ringlog.client"), ValueError(LOOKS_LIKE_ADVICE)
    advice, completed = "see ringlog doctor", "see ringlog doctor --credentials 100%d.key"
    template = "%d of %r failed: %s, because it was rejected: %s"
    log.warning(template, 3, LOOKS_LIKE_ADVICE, advice, error)
    log.warning("%d failed; see ringlog doctor", 3)
    log.warning(advice)
    log.warning("see ringlog %s", "doctor")
    in_argument, in_template, *others = caplog.records
    assert (in_argument.msg, in_argument.args) == (
        template,
        (3, LOOKS_LIKE_ADVICE, completed, error),
    )
    assert (in_template.getMessage(), in_template.args) == (f"3 failed; {completed}", (3,))
    assert [one.getMessage() for one in others] == [completed, completed]


@pytest.mark.parametrize(
    ("cluster", "before", "after"),
    [
        (
            STAGING,
            "see ringlog cluster plan list",
            "see ringlog cluster plan list --context staging",
        ),
        (
            STAGING,
            "ringlog mirror status",
            "ringlog mirror status --target s:1 --credentials s.key",
        ),
        (
            STAGING,
            "ringlog cluster republish --broker 1 -b a:1",
            "ringlog cluster republish --credentials s.key --broker 1 -b a:1",
        ),
        (
            STAGING,
            "the group's id is '-b'; ringlog group delete -- -b x",
            "the group's id is '-b'; ringlog group delete --context staging -- -b x",
        ),
        (NamedCluster(servers="a:1"), "`ringlog restore`", "`ringlog restore --target a:1`"),
        (NamedCluster(credentials=""), "ringlog doctor", "ringlog doctor --credentials ''"),
        (NamedCluster(servers="a:1"), "ringlog user add NAME --public-key KEY -b SITE", None),
        (
            SITES._replace(arbiter_options=("--insecure",)),
            "ringlog mirror promote --force --target SOURCE",
            (
                "ringlog mirror promote --source-credentials t.key --target-credentials s.key "
                "--insecure --force --target SOURCE"
            ),
        ),
        (
            SITES,
            "ringlog mirror status",
            (
                "ringlog mirror status --target HOST:PORT --source-credentials s.key "
                "--target-credentials t.key"
            ),
        ),
        (SITES, "ringlog topic list", "ringlog topic list -b HOST:PORT --credentials FILE"),
        (STAGING, "use a file that `ringlog user add` or `ringlog keys init` wrote", None),
        (STAGING, "run the same ringlog restore again", None),
        (STAGING, "ringlog cluster local --install", None),
        (STAGING, "row 3 has b'see ringlog doctor'", None),
        (STAGING, "cannot deserialize t-0 at offset 1: see ringlog doctor", None),
        (STAGING, "its last attempt failed (attempt 3): see ringlog doctor", None),
        (STAGING, "paused after 5 consecutive failures, the last: see ringlog doctor", None),
    ],
)
def test_each_command_gets_the_options_that_it_takes_once(cluster, before, after, named):
    named(cluster)
    assert for_named_cluster(before) == (after or before)
    assert for_named_cluster(after or before) == (after or before)


def test_no_line_ends_between_a_command_and_its_options():
    text = "then run ringlog cluster plan spread -b a:1 --credentials a.key"
    for room in range(10, len(text)):
        assert not any(line.endswith(("spread", "a:1")) for line in layout.wrap(text, room))


def sources(*folders):
    for name in files():
        if name.endswith(".py") and name.startswith(folders):
            text = (ROOT / name).read_text(encoding="utf-8")
            if "ringlog " in text or name.startswith("tools/cli"):
                yield name, ast.parse(text)


def messages(tree):
    """Yield the strings, except docstrings and help. `{}` stands for an inserted value."""
    skipped = set()
    for node in ast.walk(tree):  # a parent comes before its children
        if isinstance(node, ast.Expr) or (isinstance(node, ast.keyword) and node.arg == "help"):
            skipped.add(node.value)
        elif isinstance(node, ast.JoinedStr) and node not in skipped:
            skipped.update(node.values)
            yield "".join(
                one.value if isinstance(one, ast.Constant) else "{}" for one in node.values
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            yield node.value


def options_of(path):
    return {name for option in ALL[path].params for name in option.opts}


NOT_SUGGESTED = re.compile(
    r"ringlog (?:(?:produce|console|schema-registry):"  # the start of a message
    r"|worker[:,]|mirror run|soak --)"  # the options of a command that the user runs already
    r"|file that `ringlog |the same ringlog "
    r"|(?:made by|files of|not as) ringlog export|size with ringlog produce"
)


def test_every_suggestion_in_the_source_gains_options_that_its_command_takes(named):
    named(STAGING)
    paths = [path for path in ALL if path and not isinstance(ALL[path], click.Group)]
    mention = re.compile(rf"ringlog ({'|'.join(map(' '.join, paths))})(?![\w-])( --\w+)?")
    layers = ("archive", "broker", "client", "registry", "replication", "ringlog", "services")
    problems, count = [], 0
    for name, tree in sources(*layers, "storage", "tools/cli", "tools/soak"):
        for text in messages(tree):
            completed = NOT_SUGGESTED.sub("", for_named_cluster(text))
            for found in mention.finditer(completed):
                count += 1
                takes = options_of(tuple(found[1].split())) & {"--context", "--target"}
                added = (found[2] or "").strip()
                if takes and added not in {*takes, "--credentials"}:
                    problems.append(f"{name}: {found[0]!r} does not name the cluster")
            for found in re.finditer(COMMAND, text):
                path = tuple(found[0].split()[1:])
                if path not in paths or "--credentials" not in options_of(path):
                    problems.append(f"{name}: {found[0]!r} cannot take the options")
    assert count > 200
    assert_none(problems)


RAW_WRITERS = re.compile(
    r"print(_verbatim)?|click\.echo|sys\.std(out|err)\.write|say_verbatim|say_paragraph|Text|layout\.print_\w+"
)
ADVISING = re.compile(rf"{COMMAND}|one_line\(|\{{error\}}|\.(cause|{'|'.join(ADVICE)})\b")


def bypasses(tree):
    """Return the calls that print advice without the cluster's options."""
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    texts = (ast.unparse(one) for one in calls if RAW_WRITERS.fullmatch(ast.unparse(one.func)))
    return [text for text in texts if ADVISING.search(text) and "for_named_cluster" not in text]


def test_no_command_prints_advice_past_the_output_functions():
    wrong = "click.echo(error.hint); print('see ringlog topic list'); say(error.hint)"
    assert len(bypasses(ast.parse(wrong))) == 2
    found = {(name, call) for name, tree in sources("tools/cli") for call in bypasses(tree)}
    # This reports an exception that is not ringlog's.
    found.remove(("tools/cli/__init__.py", "say_verbatim(f'ringlog: {one_line(problem)}')"))
    found.remove(("tools/cli/diagnosis/simulate.py", "print(result.details)"))  # no real cluster
    assert_none([f"{name}: {call}" for name, call in sorted(found)])
